package datapath

import (
	"math/bits"
	"slices"

	"github.com/cilium/ebpf/asm"
)

// stackUse describes how a function uses its stack.
type stackUse struct {
	frame     int  // estimated bytes; the kernel may count less, because it ignores code that cannot run
	minFrame  int  // bytes that the kernel certainly counts, for the code before the first jump
	vague     bool // the function may use more than frame, because an address could not be computed
	unwritten bool // it may read stack before writing it

	// These have a bit for each 8-byte word of the stack.
	spilled uint64 // the verifier may track a spilled register in it
	partial uint64 // its first write may be shorter than the word
}

// value describes a register or a word of the stack. It is a pointer into the function's stack, with its lowest
// distance from the frame pointer (never positive), or a number of at most width bits, which may be a constant.
type value struct {
	frame  bool // it is a pointer into the stack
	vague  bool // the pointer may be lower than offset
	exact  bool // it is the constant in number
	width  uint8
	offset int32
	number int32
}

// wide is the width, in bits, of a number about which nothing is known.
const wide = 64

func anyNumber() value { return value{width: wide} }

// join returns the description of a value that is either v or o.
func (v value) join(o value) value {
	if v == o {
		return v
	}

	v.width = max(v.width, o.width)
	v.exact = v.exact && o.exact && v.number == o.number
	if !v.exact {
		v.number = 0
	}

	switch {
	case v.frame && o.frame:
		v.offset = min(v.offset, o.offset)
		v.vague = v.vague || o.vague
	case o.frame:
		v.frame = true
		v.offset, v.vague = o.offset, o.vague
	}
	return v
}

// stackWords is the size of the stack in words. The first word is next to the frame pointer.
const stackWords = maxStack / 8

// stackState describes registers and stack before an instruction.
type stackState struct {
	registers [asm.RFP + 1]value
	written   uint64  // a bit for each word that was written, at least in part, on every path
	spills    []value // contents of the first words; all others hold unknown numbers
}

func (s *stackState) spill(w int) value {
	if w < len(s.spills) {
		return s.spills[w]
	}
	return anyNumber()
}

func (s *stackState) grow(n int) {
	for len(s.spills) < n {
		s.spills = append(s.spills, anyNumber())
	}
}

// set makes s a copy of another state, and reuses its memory.
func (s *stackState) set(to *stackState) {
	s.registers = to.registers
	s.written = to.written
	s.spills = append(s.spills[:0], to.spills...)
}

// wordMask returns a bit for each stack word that size bytes at a frame offset overlap. A size of zero means
// everything from the offset up to the frame pointer.
func wordMask(offset, size int) uint64 {
	first, last := (-offset-1)/8, 0 // the stack grows downwards
	if size > 0 {
		last = max(0, (-offset-size)/8)
	}
	if offset >= 0 || first >= stackWords {
		return 0
	}
	return (1<<(first+1) - 1) &^ (1<<last - 1)
}

// joinedState is the state of all paths to an instruction.
type joinedState struct {
	stackState
	joins int // number of states that were merged into the first
}

// stackMeter finds the lowest stack address that a function uses. It follows the frame pointer through
// registers and the stack until the states do not change. The kernel does this with exact ranges for each path;
// stackMeter has one state before each jump target for all paths.
type stackMeter struct {
	fn           *function
	states       []*joinedState // before jump targets, and the first instruction
	pending      []int          // jump targets with a changed state, sorted
	straightLine int            // number of instructions before the first jump or jump target
	at           int            // the current instruction
	use          stackUse
}

// measureStack estimates how a function uses its stack, so that the plan can check the kernel's limits before loading.
func measureStack(fn *function) stackUse {
	usesFrame := func(ins asm.Instruction) bool { return slices.Contains(registers(&ins), asm.RFP) }
	if !slices.ContainsFunc(fn.code, usesFrame) {
		return stackUse{}
	}

	m := &stackMeter{fn: fn, states: make([]*joinedState, len(fn.code))}
	for m.straightLine < len(fn.code) && fn.targets[m.straightLine] < 0 && !fn.targeted[m.straightLine] {
		m.straightLine++
	}

	var state stackState
	for r := range state.registers {
		state.registers[r] = anyNumber()
	}
	state.registers[asm.RFP] = value{frame: true}
	m.mergeState(0, &state)

	for len(m.pending) > 0 {
		i := m.pending[0]
		m.pending = slices.Delete(m.pending, 0, 1)
		state.set(&m.states[i].stackState)
		m.run(i, &state)
	}
	return m.use
}

// run follows the instructions from i to the next jump target.
func (m *stackMeter) run(i int, state *stackState) {
	for {
		m.at = i
		ins := &m.fn.code[i]
		m.step(ins, state)
		if target := m.fn.targets[i]; target >= 0 {
			m.mergeState(target, state)
		}

		i++
		if i == len(m.fn.code) || endsFlow(ins) {
			return
		}
		if m.fn.targeted[i] {
			m.mergeState(i, state)
			return
		}
	}
}

// mergeState merges a state into the one before instruction i, and schedules a visit if that changes anything.
func (m *stackMeter) mergeState(i int, state *stackState) {
	if m.states[i] == nil {
		m.states[i] = &joinedState{}
		m.states[i].set(state)
		m.schedule(i)
		return
	}

	known := m.states[i]
	known.joins++
	known.grow(len(state.spills))

	changed := known.written&^state.written != 0
	known.written &= state.written
	for r := range known.registers {
		changed = m.join(i, &known.registers[r], state.registers[r]) || changed
	}
	for w := range known.spills {
		if v := state.spill(w); v != known.spills[w] { // rare
			changed = m.join(i, &known.spills[w], v) || changed
		}
	}

	if changed {
		m.schedule(i)
	}
}

// schedule adds a jump target to the pending ones. They are visited in the order of the code, so that most have the
// states of all their paths at the first visit.
func (m *stackMeter) schedule(i int) {
	if at, found := slices.BinarySearch(m.pending, i); !found {
		m.pending = slices.Insert(m.pending, at, i)
	}
}

// join merges v into known, a value before instruction i, and reports whether known changed.
// A pointer that moves down in each round of a loop becomes vague.
func (m *stackMeter) join(i int, known *value, v value) bool {
	const rounds = 16
	joined := known.join(v)
	if m.states[i].joins > rounds && joined.offset < known.offset {
		joined.offset, joined.vague = known.offset, true
	}

	changed := joined != *known
	*known = joined
	return changed
}

// step applies one instruction to the state.
func (m *stackMeter) step(ins *asm.Instruction, state *stackState) {
	s := &state.registers
	switch class := ins.OpCode.Class(); {
	case class.IsALU():
		s[ins.Dst] = m.compute(ins, s)
	case class == asm.LdXClass:
		s[ins.Dst] = m.load(ins, s[ins.Src], state)
	case class == asm.LdClass:
		s[ins.Dst] = anyNumber()
	case class == asm.StClass:
		m.write(ins, s[ins.Dst], anyNumber(), state)
	case class == asm.StXClass:
		m.store(ins, state)
	case ins.OpCode.JumpOp() == asm.Call:
		for r := asm.R1; r <= asm.R5; r++ {
			m.touch(s[r], 0)
			if s[r].frame { // the callee may write any amount; assume that it leaves spilled pointers intact
				m.use.partial |= wordMask(int(s[r].offset), 0) &^ state.written
				state.written |= wordMask(int(s[r].offset), 0)
			}
			s[r] = anyNumber()
		}
		s[asm.R0] = anyNumber()
	}
}

// touch records an access, which counts in words of 8 bytes (grow_stack_state). Passing a pointer to a function counts
// as an access, too.
func (m *stackMeter) touch(v value, offset int) {
	if !v.frame {
		return
	}
	m.use.vague = m.use.vague || v.vague
	m.use.frame = max(m.use.frame, (-(int(v.offset)+offset)+7)&^7)
	if m.at < m.straightLine {
		m.use.minFrame = m.use.frame
	}
}

// load returns the value that an instruction loads. Only the stack can contain pointers to the stack.
func (m *stackMeter) load(ins *asm.Instruction, from value, s *stackState) value {
	offset, size := int(from.offset)+int(ins.Offset), ins.OpCode.Size().Sizeof()
	m.touch(from, int(ins.Offset))
	if from.frame && wordMask(offset, size)&^s.written != 0 {
		m.use.unwritten = true
	}

	switch {
	case size == 8 && from.frame && offset < 0 && offset >= -maxStack:
		return s.spill((-offset - 1) / 8)
	case ins.OpCode.Class() == asm.LdXClass && ins.OpCode.Mode() == asm.MemSXMode:
		return anyNumber()
	}
	return value{width: uint8(8 * size)}
}

// write records a store. A store through a pointer other than the frame pointer may go to a higher address.
func (m *stackMeter) write(ins *asm.Instruction, to, stored value, s *stackState) {
	m.touch(to, int(ins.Offset))
	if !to.frame {
		return
	}

	offset, size := int(to.offset)+int(ins.Offset), ins.OpCode.Size().Sizeof()
	if size < 8 {
		stored = anyNumber()
	}

	written := wordMask(offset, 0)
	if ins.Dst == asm.RFP {
		written = wordMask(offset, size)
	}
	if offset%8 == 0 {
		m.use.spilled |= written
	}
	if size < 8 || ins.Dst != asm.RFP {
		m.use.partial |= written &^ s.written
	}
	s.written |= written

	if offset < 0 && offset >= -maxStack {
		w := (-offset - 1) / 8
		s.grow(w + 1)
		if ins.Dst != asm.RFP && s.spills[w].frame {
			stored = s.spills[w].join(stored)
		}
		s.spills[w] = stored
	}
}

// store handles the STX class: stores from a register, and atomic operations.
func (m *stackMeter) store(ins *asm.Instruction, state *stackState) {
	s := &state.registers
	atomic := ins.OpCode.AtomicOp()
	if isLoadAcquire(ins) {
		s[ins.Dst] = m.load(ins, s[ins.Src], state)
		return
	}

	old := anyNumber()
	if ins.OpCode.Mode() == asm.AtomicMode && !isStoreRelease(ins) {
		old = m.load(ins, s[ins.Dst], state)
	}
	m.write(ins, s[ins.Dst], s[ins.Src], state)

	switch {
	case atomic == asm.CmpXchg:
		s[asm.R0] = old
	case atomic != asm.InvalidAtomic && atomic&fetch != 0:
		s[ins.Src] = old
	}
}

// fetch is the flag of atomic operations that return the old value.
const fetch = asm.FetchAdd ^ asm.AddAtomic

func isLoadAcquire(ins *asm.Instruction) bool {
	return ins.OpCode.AtomicOp() != asm.InvalidAtomic &&
		ins.OpCode.AtomicOp() == asm.LoadAcquire(0, 0, asm.DWord, 0).OpCode.AtomicOp()
}

func isStoreRelease(ins *asm.Instruction) bool {
	return ins.OpCode.AtomicOp() != asm.InvalidAtomic &&
		ins.OpCode.AtomicOp() == asm.StoreRelease(0, 0, asm.DWord, 0).OpCode.AtomicOp()
}

// compute returns the destination after an arithmetic instruction.
func (m *stackMeter) compute(ins *asm.Instruction, s *[asm.RFP + 1]value) value {
	dst, op := s[ins.Dst], ins.OpCode.ALUOp()
	// A negative constant is 64 bits wide.
	src := value{width: uint8(bits.Len64(uint64(ins.Constant))), exact: true, number: int32(ins.Constant)}
	if ins.OpCode.Source() != asm.ImmSource {
		src = anyNumber()
		if len(registers(ins)) > 1 {
			src = s[ins.Src]
		}
	}

	if ins.OpCode.Class() == asm.ALUClass { // the upper half becomes zero, so the result is not a pointer
		return value{width: min(32, resultWidth(op, dst, src, ins))}
	}
	switch {
	case op == asm.Mov:
		return src
	case op == asm.Add && dst.frame != src.frame:
		return addToPointer(dst, src)
	case op == asm.Sub && dst.frame && !src.frame && src.exact:
		return movePointer(dst, -src.number)
	case (op == asm.Add || op == asm.Sub) && dst.frame:
		dst.vague = dst.vague || !src.frame // the difference of two pointers is a number; their sum is an error
		return dst
	}
	return value{width: resultWidth(op, dst, src, ins)}
}

// addToPointer adds a number and a pointer, in either order. A variable narrower than 64 bits cannot be negative, so
// it does not change the lowest address.
func addToPointer(a, b value) value {
	if b.frame {
		a, b = b, a
	}
	if b.exact {
		return movePointer(a, b.number)
	}
	a.vague = a.vague || b.width == wide
	return a
}

// movePointer adds a constant to a pointer. The pointer becomes vague if it would drop below the stack, for example in
// a loop that counts down.
func movePointer(v value, by int32) value {
	if to := v.offset + by; to >= -maxStack {
		v.offset = min(to, 0)
	} else {
		v.vague = true
	}
	return v
}

// resultWidth returns an upper bound on the number of bits in an ALU operation's result.
func resultWidth(op asm.ALUOp, dst, src value, ins *asm.Instruction) uint8 {
	switch op {
	case asm.Mov:
		return src.width
	case asm.And:
		return min(dst.width, src.width)
	case asm.Or, asm.Xor:
		return max(dst.width, src.width)
	case asm.Add:
		return min(wide, max(dst.width, src.width)+1)
	case asm.Mul:
		return min(wide, dst.width+src.width)
	case asm.Mod, asm.Div:
		return dst.width
	}

	// Of the other operations, only shifts by a constant are tracked.
	if ins.OpCode.Source() != asm.ImmSource || ins.Constant < 0 || ins.Constant > wide {
		return wide
	}
	switch op {
	case asm.LSh:
		return min(wide, dst.width+uint8(ins.Constant))
	case asm.RSh:
		return dst.width - min(dst.width, uint8(ins.Constant))
	}
	return wide
}
