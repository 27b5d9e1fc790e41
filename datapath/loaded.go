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
	at := -1
	for i := range program {
		ins := &program[i]
		if f := btf.FuncMetadata(ins); f != nil {
			at = -1
			if place := functionOfHook.FindStringSubmatch(f.Name); place != nil {
				if n, ok := numbers[place[1]]; ok {
					at = n
				}
			}
		}
		if title := titleOfHook.FindStringSubmatch(sourceOf(ins)); title != nil {
			at = -1
			if title[1] != "" {
				at = len(hooks)
				numbers[title[1]] = at
				hooks = append(hooks, titled(title[2], title[4]))
			}
		}
		if id, ok := mapID(ins); ok && at >= 0 && !slices.Contains(hooks[at].Maps, id) {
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
	titleOfHook    = regexp.MustCompile(`^(?:dp_original|dp_((pre|post|observer)_(\d+)) is (".+"))$`)
	functionOfHook = regexp.MustCompile(`^dp_(?:\d+_)?((?:pre|post|observer)_\d+)(?:_|$)`)
)

// LoadedCounters is [Plan.ReadCounters] for a loaded program whose plan is gone. Argument, rights and order are as for
// [LoadedHooks]. It returns nil for a program that was built without [Options.Counters].
func LoadedCounters(program asm.Instructions) ([]HookCounters, error) {
	var element, pre, post int
	var entrypoint string
	lookup := slices.IndexFunc(program, func(ins asm.Instruction) bool { return ins.IsLoadFromMap() })
	counted := slices.ContainsFunc(program[:lookup+1], func(ins asm.Instruction) bool { // the counters are the first map
		_, err := fmt.Sscanf(sourceOf(&ins), countersTitle, &element, &entrypoint, &pre, &post)
		return err == nil
	})
	if !counted {
		return nil, nil
	}
	id, _ := mapID(&program[lookup])
	perCPU, err := readElement(id, element)
	if err != nil {
		return nil, fmt.Errorf("read counters of %q: %w", entrypoint, err)
	}
	first := [...]int{Pre: 0, Post: pre, Observer: pre + post}
	var counters []HookCounters
	for i := range program {
		title := titleOfHook.FindStringSubmatch(sourceOf(&program[i]))
		if title == nil || title[1] == "" {
			continue
		}
		loaded := titled(title[2], title[4])
		place, _ := strconv.Atoi(title[3])
		h := plannedHook{Hook: Hook{Entrypoint: entrypoint, Owner: loaded.Owner, Name: loaded.Name}, index: first[loaded.Kind] + place}
		if h.index < 0 || h.index >= len(perCPU[0])/countersBlock {
			return nil, fmt.Errorf("read counters of %q: map %d is too small for hook %q", entrypoint, id, h.ID())
		}
		counters = append(counters, h.counters(perCPU))
	}
	return counters, nil
}

// readElement returns an element of a per-CPU array.
func readElement(id ebpf.MapID, index int) (perCPU [][]byte, err error) {
	m, err := ebpf.NewMapFromID(id)
	if err != nil {
		return nil, err
	}
	defer func() { _ = m.Close() }()
	err = m.Lookup(uint32(index), &perCPU)
	return perCPU, err
}

// sourceOf returns the source line of an instruction, or the empty string.
func sourceOf(ins *asm.Instruction) string {
	if source := ins.Source(); source != nil {
		return source.String()
	}
	return ""
}

func titled(kind, id string) LoadedHook {
	id, _ = strconv.Unquote(id)
	owner, name, _ := strings.Cut(id, "/")
	return LoadedHook{Kind: Kind(slices.Index(kindNames[:], kind)), Owner: owner, Name: name}
}

// mapID returns the map that an instruction loads. The kernel shows the map's ID instead of a file descriptor.
func mapID(ins *asm.Instruction) (ebpf.MapID, bool) {
	return ebpf.MapID(uint32(ins.Constant)), ins.IsLoadFromMap()
}
