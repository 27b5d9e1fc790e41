package datapath

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"unicode"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
)

// opMayGoto is BPF_JCOND, the jump operation of may_goto. It tests a hidden loop counter rather than a register.
const opMayGoto asm.JumpOp = 0xe0

// facts are the properties of a program that the kernel's rules depend on.
type facts struct {
	entrySize int // of the main function, in units of 8 bytes, as the kernel counts
	stackUse      // of the main function

	tailCalls      bool   // in any function
	gplOnly        string // a GPL-only helper or kfunc that it calls, or empty
	throws         bool   // it calls bpf_throw, which ends the whole program
	packetLoads    bool   // LD_ABS or LD_IND, in any function
	dynptrs        bool   // it creates dynptrs that are never destroyed, in any function
	kconfig        bool   // it reads __kconfig variables
	unpastable     string // reason why its main function cannot be inlined; empty if it can
	savedRegisters int    // number of registers from r6 to r9 that the main function uses

	graph []node // the functions; the main function is the first
	order []int  // indexes into graph, callees before their callers
}

// node is a function in the call graph.
type node struct {
	name     string
	frame    int
	tailCall bool
	calls    []int // callees, including callbacks passed to helpers
}

// inspect returns the facts of a program. Code that all kernels refuse is an error.
func inspect(p *ebpf.ProgramSpec) (facts, error) {
	functions, err := splitFunctions(p.Instructions)
	if err != nil {
		return facts{}, err
	}
	return inspectFunctions(functions)
}

// inspectFunctions collects the facts of a program that is already split into functions, and decides whether its main
// function can be inlined.
func inspectFunctions(functions []*function) (facts, error) {
	var f facts
	for n, fn := range functions {
		s := measureStack(fn)
		f.graph = append(f.graph, node{name: fn.name, frame: s.frame})
		for i := range fn.code {
			f.recordInstruction(n, fn, i)
		}
		if n == 0 {
			f.entrySize, f.stackUse = sizeOf(fn), s
			f.savedRegisters = len(savedRegisters(fn.code))
			f.unpastable = unpastable(fn, s)
		}
	}

	switch {
	case f.unpastable != "":
	case f.tailCalls:
		f.unpastable = "a program that it tail-calls would end the whole run"
	case f.packetLoads:
		// The verifier in Linux 6.18 fails with EFAULT when it backtracks through such a function.
		f.unpastable = "the verifier loses track of the results of functions with LD_ABS loads"
	case f.dynptrs:
		// See check_stack_range_initialized in the verifier.
		f.unpastable = "its dynptrs would stay on the stack, where the verifier does not let helpers overwrite them"
	}

	err := f.sortGraph()
	return f, err
}

// recordInstruction adds the facts about instruction i of function n.
func (f *facts) recordInstruction(n int, fn *function, i int) {
	ins := &fn.code[i]
	if callee := fn.calls[i]; callee >= 0 && !isAsyncCallback(fn, i) {
		f.graph[n].calls = append(f.graph[n].calls, callee)
	}

	switch {
	case isPacketLoad(ins):
		f.packetLoads = true
	case ins.IsBuiltinCall():
		helper := asm.BuiltinFunc(ins.Constant)
		if helper == asm.FnTailCall {
			f.tailCalls, f.graph[n].tailCall = true, true
		}
		f.dynptrs = f.dynptrs || helper == asm.FnDynptrFromMem
		if gplOnlyHelper(helper) {
			f.gplOnly = cmp.Or(f.gplOnly, helperName(helper))
		}
	case ins.IsKfuncCall():
		f.throws = f.throws || isThrow(ins)
		f.dynptrs = f.dynptrs || strings.HasPrefix(ins.Reference(), "bpf_dynptr_from_") ||
			ins.Reference() == "bpf_dynptr_clone"
		f.gplOnly = cmp.Or(f.gplOnly, ins.Reference()) // all kfuncs are GPL-only
	case ins.IsLoadFromMap():
		f.kconfig = f.kconfig || isKconfig(ins)
	}
}

// sizeOf returns the size of a function in units of 8 bytes.
func sizeOf(fn *function) int { return int(fn.code.Size() / asm.InstructionSize) }

// isKconfig reports whether the instruction loads a kconfig variable. The ELF loader does not set a reference for it,
// because the map does not exist before the program is loaded.
func isKconfig(ins *asm.Instruction) bool {
	return ins.Src == asm.PseudoMapValue && ins.Reference() == "" && ins.Map() == nil && int32(ins.Constant) == 0
}

// isAsyncCallback reports whether instruction i loads a pointer to a callback that runs after the program has
// returned. Such a callback has its own stack (kernel/bpf/verifier.c, is_async_cb).
func isAsyncCallback(fn *function, i int) bool {
	if !fn.code[i].IsLoadOfFunctionPointer() {
		return false
	}

	for j := i + 1; j < len(fn.code); j++ {
		switch ins := &fn.code[j]; {
		case ins.IsBuiltinCall():
			return asm.BuiltinFunc(ins.Constant) == asm.FnTimerSetCallback
		case ins.IsKfuncCall():
			return strings.HasPrefix(ins.Reference(), "bpf_wq_set_callback") ||
				strings.HasPrefix(ins.Reference(), "bpf_task_work_schedule")
		}
	}
	return false
}

// unpastable returns the reason why the code cannot run inside another function, or the empty string.
func unpastable(fn *function, s stackUse) string {
	for i := range fn.code {
		switch ins := &fn.code[i]; {
		case isPacketLoad(ins):
			return "its LD_ABS loads would end the whole run when they fail"
		case ins.OpCode.JumpOp() == opMayGoto:
			return "its may_goto would count against the enclosing function's loop budget"
		case usesFrameAsValue(ins):
			return "it uses the frame pointer other than to reach its stack"
		}
	}

	if s.unwritten {
		return "it reads stack that it may not have written, where the verifier would find the pointers of other code"
	}
	if size := sizeOf(fn); size > maxPasted {
		return fmt.Sprintf("its %d instructions exceed the maximum jump offset", size)
	}
	return ""
}

// maxPasted is small enough for a conditional jump over several inlined parts, whose range is 32767 instructions.
const maxPasted = 8192

// isPacketLoad reports whether the instruction is a packet load that ends its function if the packet is too short.
func isPacketLoad(ins *asm.Instruction) bool {
	return ins.OpCode.Class() == asm.LdClass && (ins.OpCode.Mode() == asm.AbsMode || ins.OpCode.Mode() == asm.IndMode)
}

// sortGraph sorts the call graph topologically into f.order. It rejects recursion, as all kernels do (check_cfg).
func (f *facts) sortGraph() error {
	begun, done := make([]bool, len(f.graph)), make([]bool, len(f.graph))
	var visit func(n int) error
	visit = func(n int) error {
		if done[n] {
			return nil
		}
		if begun[n] {
			return &refusal{
				fmt.Sprintf("calls itself through the function %q", f.graph[n].name), "replace the recursion with a loop",
			}
		}

		begun[n] = true
		for _, callee := range f.graph[n].calls {
			if err := visit(callee); err != nil {
				return err
			}
		}

		done[n] = true
		f.order = append(f.order, n)
		return nil
	}

	for n := range f.graph {
		if err := visit(n); err != nil {
			return err
		}
	}
	return nil
}

// savedRegisters returns the registers from r6 to r9 that the code uses, in ascending order.
func savedRegisters(code asm.Instructions) []asm.Register {
	var used []asm.Register
	for i := range code {
		for _, r := range registers(&code[i]) {
			if r >= asm.R6 && r <= asm.R9 && !slices.Contains(used, r) {
				used = append(used, r)
			}
		}
	}
	slices.Sort(used)
	return used
}

// registers returns the register fields of the instruction that name a register. In some instructions, a field is
// unused or marks the kind of constant or call.
func registers(ins *asm.Instruction) []asm.Register {
	return []asm.Register{ins.Dst, ins.Src}[:registerFields(ins)] // inlined, so that the slice stays on the stack
}

// registerFields returns how many of the instruction's fields name a register: none (0), Dst (1), or Dst and Src (2).
func registerFields(ins *asm.Instruction) int {
	switch class := ins.OpCode.Class(); {
	case class == asm.LdXClass, class == asm.StXClass:
		return 2
	case class == asm.LdClass, class == asm.StClass:
		return 1
	case class.IsALU():
		if ins.OpCode.Source() == asm.RegSource {
			return 2
		}
		return 1
	}

	switch op := ins.OpCode.JumpOp(); {
	case op == asm.InvalidJumpOp, op == asm.Call, op == asm.Exit, op == asm.Ja, op == opMayGoto:
		return 0
	case ins.OpCode.Source() == asm.RegSource:
		return 2
	}
	return 1
}

// gplOnlyHelper reports whether only programs with a GPL-compatible license may call a helper (gpl_only in the kernel's
// bpf_func_proto). The list omits helpers that entrypoints cannot call.
func gplOnlyHelper(helper asm.BuiltinFunc) bool {
	switch helper {
	case asm.FnCheckMtu, asm.FnFibLookup, asm.FnTcpCheckSyncookie, asm.FnTcpGenSyncookie,
		asm.FnTcpRawCheckSyncookieIpv4, asm.FnTcpRawCheckSyncookieIpv6, asm.FnTcpRawGenSyncookieIpv4,
		asm.FnTcpRawGenSyncookieIpv6, asm.FnPerfEventOutput, asm.FnPerfEventRead, asm.FnPerfEventReadValue,
		asm.FnProbeReadKernel, asm.FnProbeReadKernelStr, asm.FnProbeReadUser, asm.FnProbeReadUserStr, asm.FnCopyFromUserTask,
		asm.FnGetBranchSnapshot, asm.FnGetCurrentTask, asm.FnGetCurrentTaskBtf, asm.FnTaskPtRegs,
		asm.FnSnprintf, asm.FnTracePrintk, asm.FnTraceVprintk,
		asm.FnTimerInit, asm.FnTimerSetCallback, asm.FnTimerStart, asm.FnTimerCancel:
		return true
	}
	return false
}

// gplCompatible reports whether the kernel treats a license as GPL-compatible (include/linux/license.h).
func gplCompatible(license string) bool {
	switch license {
	case "GPL", "GPL v2", "GPL and additional rights", "Dual BSD/GPL", "Dual MIT/GPL", "Dual MPL/GPL":
		return true
	}
	return false
}

// helperName returns the kernel's name of a helper: bpf_skb_pull_data for [asm.FnSkbPullData].
func helperName(helper asm.BuiltinFunc) string {
	var b strings.Builder
	b.WriteString("bpf")
	for _, r := range strings.TrimPrefix(helper.String(), "Fn") {
		if unicode.IsUpper(r) {
			b.WriteByte('_')
		}
		b.WriteRune(unicode.ToLower(r))
	}
	return b.String()
}
