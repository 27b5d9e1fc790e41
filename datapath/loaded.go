package datapath

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
)

// LoadedHook is a hook of a program in the kernel.
type LoadedHook struct {
	Kind  Kind
	Owner string
	Name  string
	Maps  []ebpf.MapID // maps that its code uses, sorted
}

// LoadedHooks returns the hooks of a loaded program in the order in which they run, with the maps of each. Use it when
// the plan is gone, for example after a restart.
//
// The argument is the result of [ebpf.ProgramInfo.Instructions]. It must contain source lines, which the kernel shows
// only to processes with CAP_SYS_ADMIN. Hooks that can never run are missing, because the verifier removes them.
func LoadedHooks(program asm.Instructions) []LoadedHook {
	var hooks []LoadedHook
	numbers := map[string]int{} // indexes in hooks, by function name
	at := -1                    // index of the hook that owns the current instruction, if any
	for i := range program {
		ins := &program[i]

		// A hook's functions carry its kind and number in their names.
		if f := btf.FuncMetadata(ins); f != nil {
			at = -1
			if match := functionOfHook.FindStringSubmatch(f.Name); match != nil {
				if n, ok := numbers[match[1]]; ok {
					at = n
				}
			}
		}

		// In main, a source line marks the start of each step (see part.title).
		if title := titleOfHook.FindStringSubmatch(fmt.Sprint(ins.Source())); title != nil {
			at = -1
			if title[1] != "" {
				at = len(hooks)
				numbers[title[1]] = at
				hooks = append(hooks, hookFromTitle(title[2], title[3]))
			}
		}

		id := ebpf.MapID(uint32(ins.Constant)) // the kernel shows the ID of a map instead of a file descriptor
		if ins.IsLoadFromMap() && at >= 0 && !slices.Contains(hooks[at].Maps, id) {
			hooks[at].Maps = append(hooks[at].Maps, id)
		}
	}

	for i := range hooks {
		slices.Sort(hooks[i].Maps)
	}
	return hooks
}

// title returns the source line at the start of a step of main. In the kernel it maps function names to hooks.
func (p *part) title() string {
	if p.hook == nil {
		return "dp_original"
	}
	return p.symbol + " is " + strconv.Quote(p.hook.ID())
}

var (
	titleOfHook    = regexp.MustCompile(`^(?:dp_original|dp_((pre|post|observer)_\d+) is (".+"))$`)
	functionOfHook = regexp.MustCompile(`^dp_(?:\d+_)?((?:pre|post|observer)_\d+)(?:_|$)`)
)

// hookFromTitle builds a hook from the kind and the quoted "owner/name" in its title.
func hookFromTitle(kind, id string) LoadedHook {
	id, _ = strconv.Unquote(id)
	owner, name, _ := strings.Cut(id, "/")
	return LoadedHook{Kind: Kind(slices.Index(kindNames[:], kind)), Owner: owner, Name: name}
}
