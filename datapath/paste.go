package datapath

import (
	"slices"

	"github.com/cilium/ebpf/asm"
)

// inlined rewrites the main function to run in the middle of another function. The code expects the context in r1
// and, for a post hook or observer, the verdict in r2. It leaves the new verdict in r0. Exits become jumps to the end.
//
// The stack moves down by shift bytes, a multiple of 8, so that the surrounding function can use the top. The code
// clobbers r0 to r5 and preserves the registers in keep, a subset of r6 to r9. It must leave enough of those four
// unused (facts.savedRegisters).
//
// The fragment must not be unpastable.
func (f *fragment) inlined(shift int16, keep ...asm.Register) (asm.Instructions, error) {
	fn := f.functions[0]
	p := paster{
		fn: fn, callees: f.names, shift: shift, names: renameRegisters(savedRegisters(fn.code), keep),
		body: newBody(len(fn.code)),
	}

	for i := range fn.code {
		p.body.at[i] = len(p.body.out)
		p.rewriteInstruction(i)
	}
	return p.body.finish()
}

// renameRegisters returns the new register for each of r0 to r10, so that the code does not use the registers in keep.
func renameRegisters(used, keep []asm.Register) [asm.RFP + 1]asm.Register {
	var names [asm.RFP + 1]asm.Register
	for r := range names {
		names[r] = asm.Register(r)
	}

	free := asm.R9
	for _, r := range used {
		if !slices.Contains(keep, r) {
			continue
		}
		for slices.Contains(keep, free) || slices.Contains(used, free) {
			free--
		}
		names[r] = free
		free--
	}
	return names
}

// paster rewrites a function for inlining, one instruction at a time.
type paster struct {
	fn      *function
	callees []string                  // names of functions, by number
	shift   int16                     // bytes by which the function's stack moves down
	names   [asm.RFP + 1]asm.Register // the new register for each old one
	moved   bool                      // the next instruction has to add the shift to the pointer
	body    *body
}

// rewriteInstruction emits the inlined form of instruction i, with its registers, target and stack offset adjusted.
func (p *paster) rewriteInstruction(i int) {
	ins := withoutNames(&p.fn.code[i])
	if isExit(&ins) {
		p.exit(i, &ins)
		return
	}

	fields := registerFields(&ins)
	if fields > 0 {
		ins.Dst = p.names[ins.Dst]
	}
	if fields > 1 {
		ins.Src = p.names[ins.Src]
	}

	switch {
	case p.fn.targets[i] >= 0:
		p.body.emitJump(ins, p.threadJump(p.fn.targets[i]))
	case p.fn.calls[i] >= 0:
		p.body.emit(withCallee(ins, p.callees[p.fn.calls[i]]))
	case p.shift != 0:
		p.emitShifted(i, ins)
	default:
		p.body.emit(ins)
	}
}

// exit replaces an exit by a jump to the end. The last exit needs no jump. An exit that only jumps reach is omitted,
// because threadJump sends these jumps to the end.
func (p *paster) exit(i int, ins *asm.Instruction) {
	end := len(p.fn.code)
	onlyJumpedTo := i > 0 && endsFlow(&p.fn.code[i-1])
	if i == end-1 || onlyJumpedTo {
		return
	}

	jump := asm.Instruction{OpCode: asm.Ja.Op(asm.ImmSource), Metadata: ins.Metadata}
	p.body.emitJump(jump, end)
}

// threadJump returns the target of a jump, or the end of the code if the target is an exit.
func (p *paster) threadJump(target int) int {
	if isExit(&p.fn.code[target]) {
		return len(p.fn.code)
	}
	return target
}

// usesFrameAsValue reports whether an instruction stores or compares the frame pointer, or computes with it in 32 bits.
// Compilers do not emit such instructions: they use it only as a base of an access, for a copy, or in an addition.
func usesFrameAsValue(ins *asm.Instruction) bool {
	if !slices.Contains(registers(ins), asm.RFP) {
		return false
	}

	switch ins.OpCode.Class() {
	case asm.LdXClass, asm.StClass, asm.LdClass:
		return false
	case asm.StXClass:
		return ins.Src == asm.RFP && !isLoadAcquire(ins)
	}
	return !copiesFrame(ins) && !addsFrame(ins)
}

// copiesFrame reports whether the instruction copies the frame pointer to another register.
func copiesFrame(ins *asm.Instruction) bool {
	return ins.OpCode == asm.Mov.Op(asm.RegSource) && ins.Src == asm.RFP && ins.Dst != asm.RFP
}

// addsFrame reports whether the instruction adds the frame pointer to a number in another register.
func addsFrame(ins *asm.Instruction) bool {
	return ins.OpCode == asm.Add.Op(asm.RegSource) && ins.Src == asm.RFP && ins.Dst != asm.RFP
}

// emitShifted emits an instruction that uses the stack shift bytes lower.
func (p *paster) emitShifted(i int, ins asm.Instruction) {
	if p.moved {
		ins.Constant -= int64(p.shift)
	}
	if frameBase(&ins) == asm.RFP {
		ins.Offset -= p.shift
	}
	p.body.emit(ins)

	// A pointer derived from the frame pointer must move too: in the next instruction if possible, else in a new one.
	p.moved = copiesFrame(&ins) && p.addsNext(i)
	if !p.moved && (copiesFrame(&ins) || addsFrame(&ins)) {
		p.body.emit(asm.Add.Imm(ins.Dst, -int32(p.shift)))
	}
}

// addsNext reports whether the next instruction adds a constant to the copy of the frame pointer from instruction i,
// and is not the target of a jump. It can then add the shift, too.
func (p *paster) addsNext(i int) bool {
	if i+1 >= len(p.fn.code) || p.fn.targeted[i+1] {
		return false
	}
	next := &p.fn.code[i+1]
	return next.OpCode == asm.Add.Op(asm.ImmSource) && next.Dst == p.fn.code[i].Dst
}

// frameBase returns the base register of the instruction's memory access, or r0 if it does not access memory.
func frameBase(ins *asm.Instruction) asm.Register {
	switch class := ins.OpCode.Class(); {
	case class == asm.LdXClass, class == asm.StXClass && isLoadAcquire(ins):
		return ins.Src
	case class.IsStore():
		return ins.Dst
	}
	return asm.R0
}
