package datapath

import (
	"fmt"
	"math"
	"math/bits"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
)

// instrument returns the entrypoint's program with its hooks. Only the instructions change. Slots come before all other
// functions: the verifier removes functions that are never called, but not their entries in the program's list, and so
// confuses a later slot with its neighbor.
func (e *entrypoint) instrument() (*ebpf.ProgramSpec, error) {
	m := &mainCode{entrypoint: e, steps: e.parts(), labels: map[string]int{}}
	m.code = make(asm.Instructions, 0, m.expectedSize())
	m.emitMain()
	m.resolveLabels()

	for _, p := range m.steps {
		if p.composition == Slot {
			m.startSpan(p)
			m.emit(m.stub(p)...)
		}
	}

	for _, p := range m.steps {
		m.startSpan(p)
		if p.composition == Called {
			m.emitFragment(p.fragment.called(p.symbol, m.proto(p.kind)))
		}
		if p.fragment != nil {
			m.emitFragment(p.fragment.subs, nil)
		}
	}

	m.code[0].Metadata.Set(instrumented{}, true)
	program := *e.program
	program.Instructions = m.code
	return &program, m.err
}

// proto returns the prototype of a function that main calls. It takes the context and, after the original,
// the verdict so far.
func (e *entrypoint) proto(kind Kind) *btf.FuncProto {
	proto := &btf.FuncProto{
		Return: &btf.Int{Name: "int", Size: 4, Encoding: btf.Signed},
		// The kernel compares only the struct's name (btf_prog_ctx_type in kernel/bpf/btf.c).
		Params: []btf.FuncParam{{Name: "ctx", Type: &btf.Pointer{Target: &btf.Struct{Name: e.typ.context}}}},
	}
	if kind == Post || kind == Observer {
		proto.Params = append(proto.Params, btf.FuncParam{Name: "verdict", Type: &btf.Int{Name: "unsigned int", Size: 4}})
	}
	return proto
}

// mainCode generates the main function. Each part of the entrypoint is a step. The return value of a step leads to the
// next step or ends the run.
type mainCode struct {
	*entrypoint
	steps  []*part
	code   asm.Instructions
	labels map[string]int // instruction indexes, for main's own jumps
	line   string         // source line to attach to the next instruction
	err    error

	spilled uint64 // a bit for each stack word into which earlier code may have spilled a register
}

const (
	labelTerminated = "dp_terminated" // a pre hook ended the run with the verdict in r0
	labelOverridden = "dp_overridden" // a post hook replaced the verdict; the new one is in r0
	labelBroken     = "dp_broken"     // the counters or the stored verdict were not found
)

func labelStep(i int) string { return fmt.Sprintf("dp_step_%d", i) }

// expectedSize estimates the number of instructions of the program.
func (m *mainCode) expectedSize() (size int) {
	const generated = 8 // instructions around each part
	for _, p := range m.steps {
		size += generated
		if p.fragment != nil {
			size += p.fragment.entrySize + len(p.fragment.subs)
		}
	}
	return size
}

// emitMain emits the whole main function: the prologue, one step for each part, and the exit paths.
func (m *mainCode) emitMain() {
	m.emitPrologue()
	for i, p := range m.steps {
		m.startSpan(p)
		m.line = p.title()
		m.emitStep(i, p)
	}

	if !m.original.follows {
		m.setLabel(labelStep(len(m.steps)))
		if m.role == storesVerdict {
			m.storeVerdict()
		}
		m.emit(asm.Mov.Reg32(asm.R0, regVerdict))
		m.clampVerdict(asm.R0)
		m.emit(asm.Return())

		m.emitTerminated()
		m.emitOverridden()
		m.emitBroken()
	}
}

// lookUp sets r0 to the value for the key on the stack, or to zero.
func (m *mainCode) lookUp(name string) {
	m.emit(
		asm.Mov.Reg(asm.R2, asm.RFP),
		asm.Add.Imm(asm.R2, stackKey),
		asm.LoadMapPtr(asm.R1, 0).WithReference(name),
		asm.FnMapLookupElem.Call(),
	)
}

// findElement sets r0 to an element of an array. The lookup cannot fail, but the verifier requires a branch
// for a failure.
func (m *mainCode) findElement(array string, index int) {
	m.emit(asm.StoreImm(asm.RFP, stackKey, int64(index), asm.Word))
	m.lookUp(array)
	m.emit(asm.JEq.Imm(asm.R0, 0, labelBroken))
}

// emitBroken emits the code that ends a run after a failed lookup.
func (m *mainCode) emitBroken() {
	if m.findsElements() {
		m.setLabel(labelBroken)
		m.emit(asm.Mov.Imm(asm.R0, m.typ.deny), asm.Return())
	}
}

// emitFragment emits a part's own instructions in a span of their own, and keeps the first error.
func (m *mainCode) emitFragment(insns asm.Instructions, err error) {
	if err != nil && m.err == nil {
		m.err = err
	}
	if len(insns) == 0 {
		return
	}

	p := m.spans[len(m.spans)-1].part
	m.spans = append(m.spans, span{from: len(m.code), part: p, ownCode: true})
	m.emit(insns...)
	m.startSpan(p)
}

// startSpan records that the next instructions belong to the part.
func (m *mainCode) startSpan(p *part) { m.spans = append(m.spans, span{from: len(m.code), part: p}) }

// setLabel sets a label on the next instruction.
func (m *mainCode) setLabel(label string) { m.labels[label] = len(m.code) }

func (m *mainCode) emit(insns ...asm.Instruction) {
	m.code = append(m.code, insns...)
	if m.line != "" {
		first := &m.code[len(m.code)-len(insns)]
		*first = first.WithSource(asm.Comment(m.line))
		m.line = ""
	}
}

// resolveLabels replaces the labels in main's jumps with offsets, as in object files, because other libraries read
// only offsets.
func (m *mainCode) resolveLabels() {
	offsets := offsetsOf(m.code)
	for i := range m.code {
		ins := &m.code[i]
		if !isJump(ins) || ins.Reference() == "" {
			continue
		}

		distance := offsets[m.labels[ins.Reference()]] - offsets[i+1]
		if distance > math.MaxInt16 {
			m.emitFragment(nil,
				&refusal{fmt.Sprintf("jumps over %d instructions, which exceeds the maximum jump offset", distance),
					"set the Composition of large hooks to Called"})
		}
		*ins = ins.WithReference("")
		ins.Offset = int16(distance)
	}
}

// emitPrologue emits the start of the function, which takes over the original's name and type.
func (m *mainCode) emitPrologue() {
	first := asm.Mov.Reg(regContext, asm.R1).WithSource(asm.Comment("dispatcher of " + printable(m.name)))
	m.code = append(m.code, btf.WithFuncMetadata(first.WithSymbol(m.main.Name), m.main))

	if m.counters {
		m.findElement(CountersMap, m.index)
		m.emit(asm.Mov.Reg(regCounters, asm.R0))
	}
	switch m.role {
	case storesVerdict:
		m.noteDepth()
	case takesVerdict:
		m.takeVerdict()
	}
	if m.mask != nil { // last, because the mask overlaps the key
		m.loadMask()
	}
}

// emitStep emits step i of main: it runs the part, unless it is to be skipped, and acts on its verdict.
func (m *mainCode) emitStep(i int, p *part) {
	m.setLabel(labelStep(i))
	if p == &m.original {
		m.runOriginal(i)
		return
	}

	h := p.hook
	if m.mask != nil {
		m.skipMasked(h, labelStep(i+1))
	}
	if h.Kind == Post && !h.AfterTermination && m.skips {
		m.emit(asm.JNE.Imm(regTerminated, 0, labelStep(i+1)))
	}

	m.emit(asm.Mov.Reg(asm.R1, regContext))
	if h.Kind != Pre {
		// Copy only 32 bits, because the verifier links the registers of a 64-bit copy. If an inlined hook
		// returns its argument, and main compares it with an impossible value, the verifier of 6.1 would conclude
		// that the verdict is out of range (find_equal_scalars).
		m.emit(asm.Mov.Reg32(asm.R2, regVerdict))
	}
	m.emitPart(p)

	if m.counters {
		m.countVerdict(h)
	}
	switch h.Kind {
	case Pre:
		m.branchOnVerdict(i, h, labelTerminated)
	case Post:
		m.branchOnVerdict(i, h, labelOverridden)
	}
}

// emitPart emits a part's code, or a call to it. The arguments are in r1 and r2, and the verdict ends up in r0. Live
// registers are preserved.
func (m *mainCode) emitPart(p *part) {
	live := m.liveRegisters(p.kind)
	switch {
	case p.composition != Pasted:
		m.emit(asm.Call.Label(p.symbol))
	case p.fragment.leavesFree(len(live)):
		m.reuseStack(p.fragment, m.shift)
		m.emitFragment(p.fragment.inlined(m.shift, live...))
	default:
		// Too few of r6 to r9 are free, so spill the live registers around the code.
		for i, r := range live {
			m.emit(asm.StoreMem(asm.RFP, -m.reservedStack()-int16(8*(i+1)), r, asm.DWord))
			m.spilled |= wordMask(-int(m.reservedStack())-8*(i+1), 8)
		}

		m.reuseStack(p.fragment, m.shift)
		m.emitFragment(p.fragment.inlined(m.shift))

		for i, r := range live {
			m.emit(asm.LoadMem(r, asm.RFP, -m.reservedStack()-int16(8*(i+1)), asm.DWord))
		}
	}
}

// reuseStack prepares the stack for inlined code that uses it shift bytes lower. Without CAP_PERFMON, the verifier
// rejects a partial write over a spilled register ("attempt to corrupt spilled pointer"), so such words are zeroed.
func (m *mainCode) reuseStack(f *fragment, shift int16) {
	stale := m.spilled & (f.partial << (shift / 8))
	m.spilled |= f.spilled << (shift / 8)

	if stale != 0 {
		m.emit(asm.Mov.Imm(asm.R0, 0))
	}
	for ; stale != 0; stale &= stale - 1 {
		word := int16(bits.TrailingZeros64(stale))
		m.emit(asm.StoreMem(asm.RFP, -8*(word+1), asm.R0, asm.DWord))
	}
}

// branchOnVerdict continues with the next step if the verdict in r0 is a Proceed value, and otherwise jumps to leave.
func (m *mainCode) branchOnVerdict(i int, h *plannedHook, leave string) {
	falls := m.original.follows && m.steps[i+1] == &m.original // the code that ends the run follows directly
	if len(h.Proceed) == 1 && !falls && !m.counters {
		m.emit(asm.JNE.Imm32(asm.R0, h.Proceed[0], leave))
		return
	}

	for _, verdict := range h.Proceed {
		m.emit(asm.JEq.Imm32(asm.R0, verdict, labelStep(i+1)))
	}
	if m.counters {
		m.increment(regCounters, h.index*countersBlock+8*countersEnds)
	}
	if !falls {
		m.emit(asm.Ja.Label(leave))
	}
}

// runOriginal runs the original between the hooks. If no post hook or observer follows, the original is the rest of
// main, after the code for runs that a pre hook ended.
func (m *mainCode) runOriginal(i int) {
	if m.role == takesVerdict {
		return
	}

	o := &m.original
	if o.follows {
		m.setLabel(labelTerminated)
		m.setVerdict(asm.R0)
		m.emit(asm.Return())
		m.emitBroken()

		m.setLabel(labelStep(i))
		m.emit(asm.Mov.Reg(asm.R1, regContext))
		m.reuseStack(o.fragment, 0)
		m.emitFragment(o.fragment.emit(0, nil)) // it keeps its exits, and may use the whole stack
		return
	}

	m.emit(asm.Mov.Reg(asm.R1, regContext))
	m.emitPart(o)
	m.setVerdict(regVerdict)
	if m.skips {
		m.emit(asm.Mov.Imm(regTerminated, 0))
	}
}

// emitTerminated emits the jump target for pre hooks that end the run. It continues with the hooks that always run.
func (m *mainCode) emitTerminated() {
	if m.steps[0] == &m.original {
		return
	}

	m.setLabel(labelTerminated)
	m.setVerdict(regVerdict)
	if m.skips {
		m.emit(asm.Mov.Imm(regTerminated, 1))
	}
	m.jumpToFirst(func(p *part) bool { return p.kind == Observer || (p.kind == Post && p.hook.AfterTermination) })
}

// emitOverridden emits the jump target for post hooks that replace the verdict. It continues with the observers.
func (m *mainCode) emitOverridden() {
	if m.count(Post) > 0 {
		m.setLabel(labelOverridden)
		m.setVerdict(regVerdict)
		m.jumpToFirst(func(p *part) bool { return p.kind == Observer })
	}
}

// jumpToFirst jumps to the first step that matches, or else to the end.
func (m *mainCode) jumpToFirst(matches func(*part) bool) {
	next := slices.IndexFunc(m.steps, matches)
	if next < 0 {
		next = len(m.steps)
	}
	m.emit(asm.Ja.Label(labelStep(next)))
}

// setVerdict moves r0 into a register and limits it to the range that the verifier accepts.
// The verifier derives the range from an unsigned comparison, if the upper half of the register is zero.
func (m *mainCode) setVerdict(r asm.Register) {
	m.emit(asm.Mov.Reg32(r, asm.R0))
	m.clampVerdict(r)
}

// clampVerdict limits a verdict to the accepted range. Main does this again at its end: the verifier links the
// verdict with the argument of post hooks and observers, and on paths that cannot run it loses the range of both
// (sync_linked_regs of 6.18; TestVerdictInRangeWhateverHooksCompare).
func (m *mainCode) clampVerdict(r asm.Register) {
	switch c := m.typ.clamp; {
	case c == nil:
	case c.low == c.high:
		m.emit(asm.Mov.Imm(r, c.low))
	default:
		m.emit(skip(asm.JLE.Imm32(r, c.high, ""), 1), asm.Mov.Imm(r, c.otherwise))
	}
}

// skip makes a jump skip that many instructions.
func skip(jump asm.Instruction, instructions int16) asm.Instruction {
	jump.Offset = instructions
	return jump
}
