package datapath

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/cilium/ebpf/asm"
)

// part is code that an entrypoint runs: a hook, or the original.
type part struct {
	hook        *plannedHook // nil for the original
	fragment    *fragment    // nil for a slot
	composition Composition
	why         string // the reason for the composition, for Plan.String
	fixed       bool   // the composition must not change
	large       bool   // called only because of its size
	follows     bool   // the original is the tail of main, because no hook runs after it
	kind        Kind   // zero for the original
	symbol      string
}

// inMain reports whether the part is inlined between other parts.
func (p *part) inMain() bool { return p.composition == Pasted && !p.follows }

// Registers of a generated main function. Either inlined code leaves the live ones alone, or main spills them before
// the code and restores them after it.
const (
	regContext    = asm.R6
	regVerdict    = asm.R7
	regCounters   = asm.R8
	regTerminated = asm.R9
)

// Offsets on the stack of a generated main function. Saved registers and the stack of inlined code are below them.
const (
	stackKey   = -4  // map lookup key, used only before the first part and after the last
	stackMask  = -8  // the interface's mask, while parts run
	stackDepth = -16 // the number of stored verdicts at the start of the run
)

// reservedStack returns the number of bytes at the top of main's stack that must survive all parts.
func (e *entrypoint) reservedStack() int16 {
	switch {
	case e.role == storesVerdict:
		return -stackDepth
	case e.mask != nil:
		return -stackMask
	}
	return 0
}

// findsElements reports whether main looks up counters or stored verdicts.
func (e *entrypoint) findsElements() bool { return e.counters || e.role != runsAll }

// maxPastedTotal limits the distance of conditional jumps over inlined code, which must not exceed 32767 instructions.
const maxPastedTotal = 16384

// maxMaps is the number of maps that a program may use (MAX_USED_MAPS in include/linux/bpf_verifier.h).
const maxMaps = 64

// compose chooses each part's composition. A part is inlined where possible, and called where the kernel's limits
// require it.
func (e *entrypoint) compose(o Options) error {
	limit := cmp.Or(o.PasteLimit, 512)
	var errs []error
	for _, h := range e.hooks {
		if err := h.propose(limit); err != nil {
			errs = append(errs, hookError(&h.Hook, err))
		}
	}
	e.proposeOriginal(o)
	if err := errors.Join(errs...); err != nil {
		return err
	}

	e.limitSize()
	if err := e.limitStack(o.Features.SmallFrames); err != nil {
		return e.adviseFeatures(err, o)
	}
	if err := e.limitFunctions(); err != nil {
		return err
	}
	return e.limitMaps()
}

// propose picks a hook's initial composition, without regard to the other parts.
func (h *plannedHook) propose(limit int) error {
	h.composition = h.Composition
	h.fixed = h.Composition != Auto
	h.large = false

	switch {
	case h.fragment == nil:
		h.composition, h.why = Slot, "another process fills it"
		h.fixed = true
	case h.Composition == Pasted && h.fragment.unpastable != "":
		return &refusal{"cannot be inlined (Pasted): " + h.fragment.unpastable, "set Composition to Auto or Called"}
	case h.Composition != Auto:
		h.why = "as requested"
	case h.fragment.unpastable != "":
		h.composition, h.why = Called, h.fragment.unpastable
	case h.fragment.vague:
		h.composition, h.why = Called, vagueStack
	case h.fragment.entrySize > limit:
		h.composition, h.large = Called, true
		h.why = fmt.Sprintf("%d instructions exceed the inlining limit of %d", h.fragment.entrySize, limit)
	default:
		h.composition, h.why = Pasted, smallEnough(h.fragment.entrySize, limit)
	}
	return nil
}

const vagueStack = "it computes addresses on its stack, whose size the verifier determines more exactly"

// proposeOriginal picks the original's initial composition.
func (e *entrypoint) proposeOriginal(o Options) {
	original := &e.original
	original.fixed = false
	original.large = false
	original.follows = false

	onlyPre := e.role == runsAll && len(e.hooks) > 0 && e.count(Pre) == len(e.hooks)
	switch {
	case e.role == takesVerdict:
		original.composition, original.fixed = Pasted, true
	case o.CallOriginal:
		original.composition, original.fixed = Called, true
		original.why = "as requested"
	case onlyPre && !original.fragment.unwritten:
		original.composition, original.follows = Pasted, true
		original.why = "runs last: there are no post hooks or observers"
	case original.fragment.unpastable != "":
		original.composition, original.why = Called, original.fragment.unpastable
	case original.fragment.vague:
		original.composition, original.why = Called, vagueStack
	case original.fragment.entrySize > maxPasted/2:
		original.composition, original.large = Called, true
		original.why = fmt.Sprintf("%d instructions are too many to inline", original.fragment.entrySize)
	default:
		original.composition, original.why = Pasted, smallEnough(original.fragment.entrySize, maxPasted/2)
	}
}

// limitSize turns inlined hooks into calls, starting with the last, until the jumps over inlined code are short enough.
func (e *entrypoint) limitSize() {
	total := 0
	for _, p := range e.parts() {
		if p.inMain() {
			total += p.fragment.entrySize
		}
	}

	for i := len(e.hooks) - 1; i >= 0 && total > maxPastedTotal; i-- {
		if h := e.hooks[i]; h.composition == Pasted && !h.fixed {
			total -= h.fragment.entrySize
			h.composition, h.why = Called, "there is too much code to inline"
		}
	}
}

// limitFunctions checks the number of functions, including main.
func (e *entrypoint) limitFunctions() error {
	return e.checkLimit("functions", maxFunctions, 1,
		"inline functions, or use fewer Called and Slot hooks", func(p *part) int {
			switch p.composition {
			case Slot:
				return 1
			case Called:
				return len(p.fragment.functions)
			default:
				return len(p.fragment.functions) - 1 // its main function is inlined
			}
		})
}

// limitMaps checks the number of maps. A map that several parts use is charged to the first one.
func (e *entrypoint) limitMaps() error {
	own := 0
	if e.counters {
		own++
	}
	if e.role != runsAll {
		own++ // the stored verdicts
	}
	if e.mask != nil {
		own += 2 // the array and the hash map
	}

	seen := map[any]bool{}
	return e.checkLimit("maps", maxMaps, own,
		"share maps between hooks by using one *CollectionSpec, or use fewer hooks", func(p *part) int {
			before := len(seen)
			if p.fragment != nil {
				p.fragment.collectMaps(seen)
			}
			return len(seen) - before
		})
}

// checkLimit adds up what main (own) and each part (brings) use of a resource. If the sum exceeds the limit, the error
// names the part that uses the most, or the entrypoint if no part uses more than one.
func (e *entrypoint) checkLimit(what string, limit, own int, fix string, brings func(p *part) int) error {
	total := own
	largest, culprit := 1, &e.original
	for _, p := range e.parts() {
		n := brings(p)
		total += n
		if n > largest {
			largest, culprit = n, p
		}
	}

	switch {
	case total <= limit:
		return nil
	case largest == 1:
		return e.error(&refusal{fmt.Sprintf("would have %d %s, but the kernel allows %d", total, what, limit), fix})
	default:
		reason := fmt.Sprintf("contributes %d of %d %s, but the kernel allows %d", largest, total, what, limit)
		return e.partError(culprit, reason, fix)
	}
}

// collectMaps adds the maps that the fragment loads to a set: by name, or by file descriptor if they already exist.
func (f *fragment) collectMaps(to map[any]bool) {
	for ins := range f.mapLoads() {
		switch {
		case ins.Reference() != "":
			to[ins.Reference()] = true
		case ins.Map() != nil:
			to[ins.Map().FD()] = true
		default:
			to[int(int32(ins.Constant))] = true
		}
	}
}

// parts returns the hooks and the original in the order in which they run.
func (e *entrypoint) parts() []*part {
	var parts []*part
	for _, h := range e.hooks {
		parts = append(parts, &h.part)
	}
	return slices.Insert(parts, e.count(Pre), &e.original)
}

// liveRegisters returns main's registers that must survive a hook of this kind, or the original if kind is zero.
func (e *entrypoint) liveRegisters(kind Kind) []asm.Register {
	registers := []asm.Register{regContext}
	if kind == Post || kind == Observer {
		registers = append(registers, regVerdict)
	}
	if e.counters {
		registers = append(registers, regCounters)
	}
	if kind == Post && e.skips {
		registers = append(registers, regTerminated)
	}
	return registers
}

// leavesFree reports whether the inlined fragment leaves that many of r6 to r9 unused.
func (f *fragment) leavesFree(registers int) bool { return registers <= 4-f.savedRegisters }

func smallEnough(size, limit int) string {
	return fmt.Sprintf("small enough to inline (%d of %d instructions)", size, limit)
}
