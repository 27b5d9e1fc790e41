package datapath

import (
	"errors"
	"fmt"
)

// limitStack changes compositions until the estimated stack fits. If a part that is called only because of its size
// is too deep, limitStack inlines it, which saves a frame. Otherwise it calls the inlined part with the largest frame.
// When nothing is left to change, it fails only if the stack is certain to overflow, and otherwise leaves the decision
// to the verifier.
func (e *entrypoint) limitStack(small bool) error {
	for {
		e.layOut()
		tight, err := e.findOverflow(measure{small: small})
		if err == nil {
			return nil
		}

		if tight.large && tight.composition == Called {
			tight.composition, tight.fixed = Pasted, true
			tight.why = "calling it would exceed the call depth limit"
			continue
		}

		largest := e.largestPasted(func(p *part) bool { return !p.fixed })
		if largest == nil {
			_, err = e.findOverflow(measure{small: small, sure: true})
			return err
		}
		largest.composition, largest.follows = Called, false
		largest.why = fmt.Sprintf("inlining would add its %d bytes of stack to the stack depth of other code",
			largest.fragment.frame)
	}
}

// largestPasted returns the first inlined part with the largest frame, or nil if no part is inlined.
func (e *entrypoint) largestPasted(only func(p *part) bool) *part {
	var largest *part
	for _, p := range e.parts() {
		if p.composition != Pasted || !only(p) {
			continue
		}
		if largest == nil || p.fragment.frame > largest.fragment.frame {
			largest = p
		}
	}
	return largest
}

// layOut computes main's stack: its own values, the registers that are saved around inlined code, and then the
// stack of that code.
func (e *entrypoint) layOut() {
	e.shift = e.reservedStack()
	for _, p := range e.parts() {
		if live := len(e.liveRegisters(p.kind)); p.inMain() && !p.fragment.leavesFree(live) {
			e.shift = max(e.shift, e.reservedStack()+int16(8*live))
		}
	}
	e.frame = e.mainFrame(measure{})
}

// mainFrame returns the size of main's stack, with the stack of inlined code.
func (e *entrypoint) mainFrame(m measure) int {
	frame := int(e.reservedStack())
	if e.findsElements() {
		frame = max(frame, 8) // the word that holds stackKey
	}

	for _, p := range e.parts() {
		switch {
		case p.follows:
			frame = max(frame, m.main(&p.fragment.facts))
		case p.composition == Pasted:
			frame = max(frame, int(e.shift)+m.main(&p.fragment.facts))
		}
	}
	return frame
}

// findOverflow returns the first part that exceeds one of the kernel's stack limits, with the error.
func (e *entrypoint) findOverflow(m measure) (*part, error) {
	emptySlot := facts{graph: []node{{}}, order: []int{0}} // the extension has its own stack
	main := m.round(e.mainFrame(m))

	for _, p := range e.parts() {
		above, callers := main, 1
		code := &emptySlot
		if p.composition != Slot {
			code = &p.fragment.facts
		}
		if p.composition == Pasted { // its frame is in main's
			above, callers = main-m.frame(code, 0), 0
		}

		bytes, frames := code.depth(m)
		bytes += above
		switch room := code.tailRoom(m); {
		case bytes > maxStack:
			return p, e.stackError(p, above, bytes, m)
		case frames+callers > maxDepth:
			return p, e.partError(p, fmt.Sprintf("has a call depth of %d, but the kernel allows %d",
				frames+callers, maxDepth), "inline some of its functions")
		case room >= 0 && above > room:
			return p, e.partError(p,
				fmt.Sprintf("makes tail calls while its callers use %d bytes of stack, but the kernel allows %d", above, room),
				"set the Composition of the inlined code to Called")
		}
	}
	return nil, nil
}

// stackError returns an error about the part that uses too much stack: the given part, or an inlined part above it
// that uses more.
func (e *entrypoint) stackError(p *part, above, bytes int, m measure) error {
	own, beside := 0, ""
	if p.fragment != nil {
		own = m.main(&p.fragment.facts)
	}
	if above > 0 {
		beside = "with its callers' frames "
	}

	if q := e.largestPasted(func(q *part) bool { return q != p }); q != nil &&
		m.frame(&q.fragment.facts, 0) > bytes-above {
		p = q
		own, beside = m.main(&q.fragment.facts), "with its callees' frames "
	}

	steps := "rounded up to multiples of 32, as before Linux 6.9"
	if m.small {
		steps = "rounded up to multiples of 16"
	}
	return e.partError(p, fmt.Sprintf("uses %d bytes of stack, which %scount as %d of %d (%s)",
		own, beside, bytes, maxStack, steps),
		fmt.Sprintf("use %d fewer bytes, or keep the data in a map", bytes-maxStack))
}

// adviseFeatures adds advice to an error of limitStack if the program would fit on a newer kernel. It composes the
// entrypoint again, which must not be used afterwards.
func (e *entrypoint) adviseFeatures(err error, o Options) error {
	var refused *HookError
	if o.Features.SmallFrames || !errors.As(err, &refused) {
		return err
	}

	o.Features.SmallFrames = true
	if e.compose(o) == nil {
		refused.Fix += "; or, if the kernel is 6.9 or newer, set Options.Features from KernelFeatures"
	}
	return err
}

// Limits of kernel/bpf/verifier.c.
const (
	maxStack     = 512 // bytes, for all functions that are active at once (MAX_BPF_STACK)
	maxTailAbove = 256 // bytes: the stack above a function with tail calls must be smaller (check_max_stack_depth_subprog)
	maxDepth     = 8   // functions that are active at once (MAX_CALL_FRAMES)
	maxFunctions = 256 // of a program (BPF_MAX_SUBPROGS)
)

// measure selects how stack usage is counted.
type measure struct {
	small bool // as with Features.SmallFrames
	sure  bool // only stack that the kernel certainly counts, without estimates
}

// round rounds a frame up as the kernel does: to a multiple of 32 bytes, at least 32; with small frames, to a multiple
// of 16 bytes (round_up_stack_depth).
func (m measure) round(frame int) int {
	if m.small {
		return (frame + 15) &^ 15
	}
	return (max(frame, 1) + 31) &^ 31
}

// main returns the main function's frame size, before rounding.
func (m measure) main(f *facts) int {
	if m.sure {
		return f.minFrame
	}
	return f.frame
}

// frame returns the rounded stack of a function. Functions other than the main one may count less, because the kernel
// may find that they are never called.
func (m measure) frame(f *facts, n int) int {
	switch {
	case n == 0:
		return m.round(m.main(f))
	case m.sure:
		return m.round(0)
	}
	return m.round(f.graph[n].frame)
}

// depth returns the largest stack usage and the largest number of frames of any call chain from the main function.
func (f *facts) depth(m measure) (bytes, frames int) {
	deepest, longest := make([]int, len(f.graph)), make([]int, len(f.graph))
	for _, n := range f.order {
		for _, callee := range f.graph[n].calls {
			deepest[n] = max(deepest[n], deepest[callee])
			longest[n] = max(longest[n], longest[callee])
		}
		deepest[n] += m.frame(f, n)
		longest[n]++
	}
	return deepest[0], longest[0]
}

// tailRoom returns the largest stack, in bytes, that callers of the main function may use so that the kernel accepts
// its tail calls. It returns -1 if the program makes no tail calls.
func (f *facts) tailRoom(m measure) int {
	above := map[int]int{} // for each function that leads to tail calls: the most stack above them, from this one on
	for _, n := range f.order {
		if f.graph[n].tailCall {
			above[n] = 0
		}
		for _, callee := range f.graph[n].calls {
			if bytes, ok := above[callee]; ok {
				above[n] = max(above[n], bytes+m.frame(f, n))
			}
		}
	}

	if bytes, ok := above[0]; ok {
		return max(maxTailAbove-1-bytes, 0)
	}
	return -1
}
