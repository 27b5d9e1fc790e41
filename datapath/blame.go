package datapath

import (
	"errors"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
)

// span marks where a part's code, or the generated code around it, begins in the built program.
type span struct {
	from    int // index of the instruction
	part    *part
	ownCode bool // the part's own code rather than generated code
}

// Blame returns the hook, inlined or called, whose code the verifier rejected, or that added the rejected program as
// a tail call target. Pass the error from loading the collection that [Plan.Build] returned. Owner and Hook are empty
// if the verifier rejected the original.
//
// Blame returns nil for any other error, such as the refusal of a program without hooks, or of the code that the plan
// generates. It also returns nil if several entrypoints have hooks and err does not name the program; errors of
// [ebpf.NewCollection] do.
func (p *Plan) Blame(err error) *HookError {
	var refused *ebpf.VerifierError
	if !errors.As(err, &refused) {
		return nil
	}
	log, text := bpf.TrimLog(refused.Log), err.Error()
	if len(log) == 0 {
		return nil
	}

	named := func(program string) bool { return strings.Contains(text, "program "+program+": ") }
	nameless := !slices.ContainsFunc(slices.Collect(maps.Keys(p.linked.Programs)), named)
	onlyCandidate := nameless && len(p.entrypoints) == 1

	for _, e := range p.entrypoints {
		culprit := e.tailCallOwner(p.linked, named)
		if named(e.key) || onlyCandidate {
			culprit = e.rejectedPart(p.linked.Programs[e.key], log)
		}

		if culprit != nil {
			blamed := &HookError{
				Entrypoint: e.name, Reason: "is refused by the verifier (" + log[len(log)-1] + ")",
				Fix: "correct its code, or remove it",
			}
			if culprit.hook != nil {
				blamed.Owner, blamed.Hook = culprit.hook.Owner, culprit.hook.Name
			}
			return blamed
		}
	}
	return nil
}

// tailCallOwner returns the first hook whose PROG_ARRAYs have added a matching program to the built collection, or nil.
func (e *entrypoint) tailCallOwner(built *ebpf.CollectionSpec, matches func(program string) bool) *part {
	added := func(kv ebpf.MapKV) bool {
		program, _ := kv.Value.(string)
		return strings.HasPrefix(program, reserved) && matches(program)
	}

	for _, h := range e.hooks {
		for _, key := range h.maps {
			if m := built.Maps[key]; m.Type == ebpf.ProgramArray && slices.ContainsFunc(m.Contents, added) {
				return &h.part
			}
		}
	}
	return nil
}

// logged matches instruction numbers in the verifier's log: at the start of a line, and in messages.
var logged = regexp.MustCompile(`^(\d+): \([0-9a-f]{2}\) |(?:\binsn |alloc_insn=)(\d+)`)

// causedByEarlierPart matches verifier errors that show up in generated code but are caused by the preceding part:
// a bad return value, an unreleased lock or reference, an infinite loop, or too many paths.
var causedByEarlierPart = regexp.MustCompile(`^R0 |lock|reference|unreachable|too (large|complex)`)

// rejectedPart returns the part in which the verifier log ends, or nil. For a stack overflow, it returns the part that
// uses the most stack.
func (e *entrypoint) rejectedPart(program *ebpf.ProgramSpec, log []string) *part {
	reason := log[len(log)-1]
	if strings.Contains(reason, "stack size") || strings.Contains(reason, "call stack") {
		return slices.MaxFunc(e.parts(), func(a, b *part) int { return a.stackBytes() - b.stackBytes() })
	}

	for _, line := range slices.Backward(log) {
		if found := logged.FindStringSubmatch(line); found != nil {
			offset, err := strconv.Atoi(found[1] + found[2])
			if err != nil {
				break
			}
			if s := e.spanAt(program, offset); s.ownCode || causedByEarlierPart.MatchString(reason) {
				return s.part
			}
			break
		}
	}
	return nil
}

// spanAt returns the span that contains the instruction at an offset, in units of 8 bytes. Main's prologue belongs to
// no part.
func (e *entrypoint) spanAt(program *ebpf.ProgramSpec, offset int) (found span) {
	offsets := offsetsOf(program.Instructions)
	for _, s := range e.spans {
		if offsets[s.from] <= offset {
			found = s
		}
	}
	return found
}

// stackBytes returns the stack usage of the part's deepest call chain.
func (p *part) stackBytes() int {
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
			return []*HookError{{
				Entrypoint: e.Entrypoint, Owner: hooks[at].Owner, Hook: hooks[at].Name, Reason: e.Reason, Fix: e.Fix,
			}}
		}

	case *CycleError:
		var refused []*HookError
		for i := range hooks {
			if h := &hooks[i]; h.Entrypoint == e.Entrypoint && h.Kind == e.Kind && slices.Contains(e.Hooks, h.ID()) {
				refused = append(refused,
					&HookError{Entrypoint: e.Entrypoint, Owner: h.Owner, Hook: h.Name, Reason: "cannot be ordered", Fix: e.Error()})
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
