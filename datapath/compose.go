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
	why         string
	fixed       bool // the composition must not change
	large       bool // called only because of its size
	follows     bool // the original is the end of main, without hooks after it
	kind        Kind // zero for the original
	symbol      string
}

// inMain reports whether the part is pasted between other parts.
func (p *part) inMain() bool { return p.composition == Pasted && !p.follows }

// Registers of a generated main function. Pasted code does not change live registers, or main saves them on its stack
// before the code and restores them after it.
const (
	regContext    = asm.R6
	regVerdict    = asm.R7
	regCounters   = asm.R8
	regTerminated = asm.R9
)

// Offsets on the stack of a generated main function. Saved registers and the stack of pasted code are below them.
const (
	stackKey   = -4  // the key of a lookup, before the first part and after the last
	stackMask  = -8  // the mask of the interface, while parts run
	stackDepth = -16 // the number of stored verdicts at the start of the run
)

// kept returns the bytes at the top of main's stack that must survive all parts.
func (e *entrypoint) kept() int16 {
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

// maxPastedTotal limits the distance of conditional jumps over pasted code, which must not exceed 32767 instructions.
const maxPastedTotal = 16384

// maxMaps is the largest number of maps of a program (MAX_USED_MAPS in include/linux/bpf_verifier.h).
const maxMaps = 64

// compose chooses the composition of each part. A part is pasted if this is possible, and called if the kernel's limits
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

// propose sets the first choice for a hook, without regard to the other parts.
func (h *plannedHook) propose(limit int) error {
	h.composition, h.fixed, h.large = h.Composition, h.Composition != Auto, false
	switch {
	case h.fragment == nil:
		h.composition, h.fixed, h.why = Slot, true, "another process fills it"
	case h.Composition == Pasted && h.fragment.unpastable != "":
		return &refusal{"cannot be pasted: " + h.fragment.unpastable, "leave the composition to the plan, or ask for Called"}
	case h.Composition != Auto:
		h.why = "as asked"
	case h.fragment.unpastable != "":
		h.composition, h.why = Called, h.fragment.unpastable
	case h.fragment.vague:
		h.composition, h.why = Called, vagueStack
	case h.fragment.entrySize > limit:
		h.composition, h.large, h.why = Called, true, fmt.Sprintf("%d instructions are more than the %d that are pasted",
			h.fragment.entrySize, limit)
	default:
		h.composition, h.why = Pasted, smallEnough(h.fragment.entrySize, limit)
	}
	return nil
}

const vagueStack = "it computes addresses on its stack, whose size the verifier determines more exactly"

func (e *entrypoint) proposeOriginal(o Options) {
	original := &e.original
	original.fixed, original.large, original.follows = false, false, false
	onlyPre := e.role == runsAll && len(e.hooks) > 0 && e.count(Pre) == len(e.hooks)
	switch {
	case e.role == takesVerdict:
		original.composition, original.fixed = Pasted, true
	case o.CallOriginal:
		original.composition, original.fixed, original.why = Called, true, "as asked"
	case onlyPre && !original.fragment.unwritten:
		original.composition, original.follows, original.why = Pasted, true,
			"the last to run: post hooks and observers are absent"
	case original.fragment.unpastable != "":
		original.composition, original.why = Called, original.fragment.unpastable
	case original.fragment.vague:
		original.composition, original.why = Called, vagueStack
	case original.fragment.entrySize > maxPasted/2:
		original.composition, original.large, original.why =
			Called, true, fmt.Sprintf("%d instructions are too many to paste", original.fragment.entrySize)
	default:
		original.composition, original.why = Pasted, smallEnough(original.fragment.entrySize, maxPasted/2)
	}
}

// limitSize calls hooks instead of pasting them, beginning with the last, until jumps over pasted code
// are short enough.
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
			h.composition, h.why = Called, "there is too much to paste"
		}
	}
}

func (e *entrypoint) limitFunctions() error {
	return e.limit("functions", maxFunctions, 1,
		"inline functions, or have fewer hooks that are called or slots", func(p *part) int {
			switch p.composition {
			case Slot:
				return 1
			case Called:
				return len(p.fragment.functions)
			default:
				return len(p.fragment.functions) - 1
			}
		})
}

// limitMaps checks the number of maps. A map of several parts counts for the first part.
func (e *entrypoint) limitMaps() error {
	own := 0
	if e.counters {
		own++
	}
	if e.role != runsAll {
		own++
	}
	if e.mask != nil {
		own += 2
	}
	seen := map[any]bool{}
	return e.limit("maps", maxMaps, own,
		"have hooks share maps (one *CollectionSpec for several), or have fewer hooks", func(p *part) int {
			before := len(seen)
			if p.fragment != nil {
				p.fragment.collectMaps(seen)
			}
			return len(seen) - before
		})
}

// limit adds up the numbers for main (own) and for all parts (brings). If the sum exceeds the limit, the error names
// the part with the largest number, or the entrypoint if no part has more than one.
func (e *entrypoint) limit(what string, limit, own int, fix string, brings func(p *part) int) error {
	total, most, of := own, 1, &e.original
	for _, p := range e.parts() {
		n := brings(p)
		total += n
		if n > most {
			most, of = n, p
		}
	}
	switch {
	case total <= limit:
		return nil
	case most == 1:
		return e.error(&refusal{fmt.Sprintf("would have %d %s, of which the kernel takes %d", total, what, limit), fix})
	default:
		return e.partError(of, fmt.Sprintf("brings %d of %d %s, of which the kernel takes %d", most, total, what, limit), fix)
	}
}

// collectMaps adds the maps that instructions load: by name, or by number if they are in the kernel.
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

// live returns the registers of main that must survive a hook of the kind, or the original if the kind is zero.
func (e *entrypoint) live(kind Kind) []asm.Register {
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

// leaves reports whether the pasted fragment leaves a number of the registers r6 to r9 free.
func (f *fragment) leaves(registers int) bool { return registers <= 4-f.savedRegisters }

func smallEnough(size, limit int) string {
	return fmt.Sprintf("small enough to paste (%d of %d instructions)", size, limit)
}
