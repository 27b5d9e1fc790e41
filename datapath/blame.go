package datapath

import (
	"errors"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/cilium/ebpf"
)

// span is where the code of a part begins in the built program.
type span struct {
	from int // index of the instruction
	part *part
}

// Blame returns the hook, pasted or called, whose code the kernel's verifier refused. The argument is the error from
// loading the collection that [Plan.Build] returned. Owner and Hook are empty if the verifier refused the original.
//
// Blame returns nil for any other error. It also returns nil if several entrypoints have hooks and err does not name
// the program; errors of [ebpf.NewCollection] do.
func (p *Plan) Blame(err error) *HookError {
	var refused *ebpf.VerifierError
	if !errors.As(err, &refused) {
		return nil
	}
	for _, e := range p.entrypoints {
		if len(p.entrypoints) > 1 && !strings.Contains(err.Error(), "program "+e.key+": ") {
			continue
		}
		if at, reason := e.refused(p.linked.Programs[e.key], refused.Log); at != nil {
			blamed := &HookError{Entrypoint: e.name, Reason: "is refused by the verifier (" + reason + ")", Fix: "correct its code, or leave it out"}
			if at.hook != nil {
				blamed.Owner, blamed.Hook = at.hook.Owner, at.hook.Name
			}
			return blamed
		}
	}
	return nil
}

// logged matches instruction numbers in the verifier's log: at the start of a line, and in messages.
var logged = regexp.MustCompile(`^(\d+): \([0-9a-f]{2}\) |\binsn (\d+)`)

// refused returns the part at which the verifier's log ends, and the reason in the log.
func (e *entrypoint) refused(program *ebpf.ProgramSpec, log []string) (*part, string) {
	log = slices.DeleteFunc(slices.Clone(log), func(line string) bool {
		return line == "" || strings.HasPrefix(line, "processed ") || strings.HasPrefix(line, "verification time ") || strings.HasPrefix(line, "stack depth ")
	})
	if len(log) == 0 {
		return nil, ""
	}
	reason := log[len(log)-1]
	if strings.Contains(reason, "stack size") || strings.Contains(reason, "call stack") {
		return e.deepest(), reason
	}
	for _, line := range slices.Backward(log) {
		if found := logged.FindStringSubmatch(line); found != nil {
			offset, err := strconv.Atoi(found[1] + found[2])
			if err != nil {
				break
			}
			return e.partAt(program, offset), reason
		}
	}
	return nil, ""
}

// partAt returns the part that contains the instruction at an offset, in units of 8 bytes.
func (e *entrypoint) partAt(program *ebpf.ProgramSpec, offset int) *part {
	found := &e.original
	index := 0
	for _, s := range e.spans {
		for ; index < s.from; index++ {
			offset -= int(program.Instructions[index].Width())
		}
		if offset < 0 {
			break
		}
		found = s.part
	}
	return found
}

// deepest returns the part that uses the most stack.
func (e *entrypoint) deepest() *part {
	return slices.MaxFunc(e.parts(), func(a, b *part) int { return a.stack() - b.stack() })
}

func (p *part) stack() int {
	if p.fragment == nil {
		return 0
	}
	bytes, _ := p.fragment.depth(measure{})
	return bytes
}

// is reports whether the error is about the hook.
func (e *HookError) is(h *Hook) bool {
	return e.Entrypoint == h.Entrypoint && e.Owner == h.Owner && e.Hook == h.Name
}

// refusedHooks returns the hooks to omit so that a plan can be made. For an error about an entrypoint, it returns the
// last hook of the entrypoint.
func refusedHooks(err error, hooks []Hook) []*HookError {
	switch e := any(err).(type) { // one of the joined errors
	case *HookError:
		at := slices.IndexFunc(hooks, func(h Hook) bool { return e.is(&h) })
		if at < 0 {
			for i := range hooks {
				if hooks[i].Entrypoint == e.Entrypoint {
					at = i
				}
			}
		}
		if at >= 0 {
			return []*HookError{{Entrypoint: e.Entrypoint, Owner: hooks[at].Owner, Hook: hooks[at].Name, Reason: e.Reason, Fix: e.Fix}}
		}
	case *CycleError:
		var refused []*HookError
		for i := range hooks {
			if h := &hooks[i]; h.Entrypoint == e.Entrypoint && h.Kind == e.Kind && slices.Contains(e.Hooks, h.ID()) {
				refused = append(refused, &HookError{Entrypoint: e.Entrypoint, Owner: h.Owner, Hook: h.Name, Reason: "cannot be ordered", Fix: e.Error()})
			}
		}
		return refused
	case interface{ Unwrap() []error }:
		var refused []*HookError
		for _, one := range e.Unwrap() {
			refused = append(refused, refusedHooks(one, hooks)...)
		}
		return refused
	case interface{ Unwrap() error }:
		return refusedHooks(e.Unwrap(), hooks)
	}
	return nil
}
