package datapath

import (
	"fmt"
	"slices"

	"github.com/cilium/ebpf/asm"
)

// refusal is the reason why code cannot become part of another program, with a fix.
// hookError turns it into a [HookError].
type refusal struct{ reason, fix string }

func (r *refusal) Error() string { return r.reason + ": " + r.fix }

// function is a function of a program, as the kernel defines it: it begins at the first instruction or at the target
// of a call or function pointer, and ends at the next function (kernel/bpf/verifier.c, add_subprog_and_kfunc).
// Jumps and calls, by label or by offset, are resolved to indexes.
type function struct {
	name     string           // its symbol, empty if it has none
	code     asm.Instructions // shared with the program: read only
	targets  []int            // by instruction: the index it jumps to, or -1
	targeted []bool           // by instruction: it is the target of a jump
	calls    []int            // by instruction: the number of the function it calls or points to, or -1
}

// splitFunctions splits a program into its functions, with the main function first.
func splitFunctions(program asm.Instructions) ([]*function, error) {
	if len(program) == 0 {
		return nil, &refusal{"has no instructions", "use a program that was compiled or assembled"}
	}
	l, err := newLayout(program)
	if err != nil {
		return nil, err
	}

	// Each target of a call or function pointer starts a function.
	called := make(map[int]int) // by instruction: the instruction it calls
	starts := []int{0}
	for i := range program {
		if !program[i].IsFunctionReference() {
			continue
		}
		if called[i], err = l.callee(i); err != nil {
			return nil, err
		}
		starts = append(starts, called[i])
	}
	slices.Sort(starts)
	starts = slices.Compact(starts)

	functions := make([]*function, len(starts))
	for n, start := range starts {
		end := len(program)
		if n+1 < len(starts) {
			end = starts[n+1]
		}
		if functions[n], err = l.function(start, end); err != nil {
			return nil, err
		}

		for i := start; i < end; i++ {
			if callee, ok := called[i]; ok {
				functions[n].calls[i-start], _ = slices.BinarySearch(starts, callee)
			}
		}
	}
	return functions, nil
}

// layout finds instructions by symbol and by offset.
type layout struct {
	program asm.Instructions
	offsets []int
	symbols map[string]int
}

func newLayout(program asm.Instructions) (*layout, error) {
	l := &layout{program: program, offsets: offsetsOf(program)[:len(program)], symbols: map[string]int{}}
	for i := range program {
		if symbol := program[i].Symbol(); symbol != "" {
			if _, ok := l.symbols[symbol]; ok {
				return nil, &refusal{fmt.Sprintf("has the symbol %q twice", symbol), "give each label a name of its own"}
			}
			l.symbols[symbol] = i
		}
	}
	return l, nil
}

// offsetsOf returns the offset of each instruction and of the end, in units of 8 bytes.
func offsetsOf(code asm.Instructions) []int {
	offsets := make([]int, len(code)+1)
	for i := range code {
		offsets[i+1] = offsets[i] + int(code[i].Width())
	}
	return offsets
}

// callee returns the target of a call or of a load of a function pointer. As in [asm.Instructions.Marshal],
// the target is the reference if the constant is -1; otherwise the constant is a distance.
func (l *layout) callee(i int) (int, error) {
	ins := &l.program[i]
	if ins.Reference() != "" && ins.Constant == -1 {
		if start, ok := l.symbols[ins.Reference()]; ok {
			return start, nil
		}
		return 0, &refusal{fmt.Sprintf("calls %q, which its instructions do not contain", ins.Reference()),
			"append the function's instructions to the program's, as the ELF loader does"}
	}

	if start, ok := slices.BinarySearch(l.offsets, l.offsets[i]+1+int(int32(ins.Constant))); ok {
		return start, nil
	}
	return 0, &refusal{
		fmt.Sprintf("calls something outside of its instructions at instruction %d", i), "correct the call's offset",
	}
}

// function returns the function from start to end, with its jumps resolved. A jump out of this range is an error.
func (l *layout) function(start, end int) (*function, error) {
	size := end - start
	f := &function{
		name: l.program[start].Symbol(), code: l.program[start:end:end], targets: make([]int, size),
		targeted: make([]bool, size), calls: make([]int, size),
	}

	for i := range f.code {
		f.targets[i], f.calls[i] = -1, -1
		if slices.ContainsFunc(registers(&f.code[i]), func(r asm.Register) bool { return r > asm.RFP }) {
			return nil, &refusal{
				fmt.Sprintf("uses a register above r10 at instruction %d", start+i),
				"such a register does not exist: correct the instruction",
			}
		}

		if !isJump(&f.code[i]) {
			continue
		}
		if f.code[i].OpCode.JumpOp() == asm.Ja && f.code[i].OpCode.Source() == asm.RegSource {
			return nil,
				&refusal{fmt.Sprintf("jumps through a table at instruction %d", start+i), "compile it with -fno-jump-tables"}
		}
		target, ok := l.target(start + i)
		if !ok || target < start || target >= end {
			return nil, &refusal{
				fmt.Sprintf("jumps out of the function %q at instruction %d", f.name, start+i),
				"correct the jump's label or offset",
			}
		}
		f.targets[i] = target - start
		f.targeted[target-start] = true
	}

	if !endsFlow(&f.code[len(f.code)-1]) {
		return nil, &refusal{
			fmt.Sprintf("runs past the end of the function %q", f.name), "end each function with an exit or a backward jump",
		}
	}
	return f, nil
}

// target returns the target of a jump. It is the label if the distance is -1.
func (l *layout) target(i int) (int, bool) {
	ins := &l.program[i]
	distance := int(ins.Offset)
	if isLongJump(ins) {
		distance = int(int32(ins.Constant))
	}

	if ins.Reference() != "" && distance == -1 {
		target, ok := l.symbols[ins.Reference()]
		return target, ok
	}
	return slices.BinarySearch(l.offsets, l.offsets[i]+1+distance)
}

// isJump reports whether the instruction is a jump within its function, with or without a condition.
func isJump(ins *asm.Instruction) bool {
	op := ins.OpCode.JumpOp()
	return op != asm.InvalidJumpOp && op != asm.Call && op != asm.Exit
}

// isLongJump reports whether the instruction is an unconditional jump with a distance of 32 bits.
func isLongJump(ins *asm.Instruction) bool {
	return ins.OpCode.Class() == asm.Jump32Class && ins.OpCode.JumpOp() == asm.Ja
}

func isExit(ins *asm.Instruction) bool { return ins.OpCode.JumpOp() == asm.Exit }

// endsFlow reports whether the instruction never falls through to the next one.
func endsFlow(ins *asm.Instruction) bool {
	return isExit(ins) || ins.OpCode.JumpOp() == asm.Ja || isThrow(ins)
}

// isThrow reports whether the instruction calls bpf_throw, which ends the whole program.
func isThrow(ins *asm.Instruction) bool { return ins.IsKfuncCall() && ins.Reference() == "bpf_throw" }
