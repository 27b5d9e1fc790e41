package random

import (
	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
)

// statements emits up to n random statements. A kind that is listed twice is twice as likely.
func (f *function) statements(n int) {
	kinds := []func(){
		f.arithmetic, f.arithmetic, f.spill, f.pointer, f.atomic, f.branch, f.loop, f.mapHelper, f.mapAddress,
	}
	if !f.leaf {
		kinds = append(kinds, f.call, f.call, f.callback)
	}
	if f.context {
		kinds = append(kinds, f.readContextField, f.packet, f.earlyExit, f.changePacket)
		if f.gen.options.TailCalls {
			kinds = append(kinds, f.tailCall)
		}
	}

	for range n {
		kinds[f.gen.rng.IntN(len(kinds))]()
	}
}

func (f *function) arithmetic() {
	r := f.scalar()
	imm := int32(f.gen.rng.Uint32())
	ops := []asm.ALUOp{asm.Add, asm.Sub, asm.Mul, asm.Or, asm.And, asm.Xor, asm.Mov, asm.Div, asm.Mod}
	op := ops[f.gen.rng.IntN(len(ops))]
	switch f.gen.rng.IntN(6) {
	case 0:
		f.emit(op.Reg(r, f.scalar()))
	case 1:
		f.emit(op.Reg32(r, f.scalar()))
	case 2:
		f.emit(op.Imm(r, imm|1)) // no division by zero
	case 3:
		f.emit(op.Imm32(r, imm|1))
	case 4:
		shifts := []asm.ALUOp{asm.LSh, asm.RSh, asm.ArSh}
		f.emit(shifts[f.gen.rng.IntN(3)].Imm(r, imm&31))
	case 5:
		f.emit(asm.HostTo(asm.BE, r, asm.DWord))
	}
}

// spill writes a number to the stack and reads another, of any size.
func (f *function) spill() {
	sizes := []asm.Size{asm.Byte, asm.Half, asm.Word, asm.DWord}
	size := sizes[f.gen.rng.IntN(len(sizes))]
	if size == asm.DWord || f.gen.chance(2) { // cilium/ebpf cannot store a 64-bit immediate
		f.emit(asm.StoreMem(asm.RFP, int16(f.slot(size.Sizeof())), f.scalar(), size))
	} else {
		f.emit(asm.StoreImm(asm.RFP, int16(f.slot(size.Sizeof())), int64(int32(f.gen.rng.Uint32())), size))
	}

	f.emit(asm.LoadMem(asm.R1, asm.RFP, int16(f.slot(size.Sizeof())), size), asm.Xor.Reg(f.scalar(), asm.R1))
}

// pointer writes to the stack through a pointer, which it computes as compilers do.
func (f *function) pointer() {
	at := f.slot(8)
	ways := 4
	if !f.context {
		ways = 3
	}
	switch f.gen.rng.IntN(ways) {
	case 0:
		f.emit(asm.Mov.Reg(asm.R2, asm.RFP), asm.Add.Imm(asm.R2, int32(at)))
	case 3:
		// Only in the entry function: in one that is verified as part of its caller, Linux 6.18 takes this for the
		// caller's stack (adjust_ptr_min_max_vals keeps no frame number).
		f.emit(asm.Mov.Imm(asm.R2, int32(at)), asm.Add.Reg(asm.R2, asm.RFP))
	case 1: // spill the pointer, and write through a copy
		f.emit(
			asm.Mov.Reg(asm.R1, asm.RFP), asm.Add.Imm(asm.R1, int32(at)),
			asm.StoreMem(asm.RFP, int16(f.slot(8)), asm.R1, asm.DWord), asm.Mov.Reg(asm.R2, asm.R1),
		)
		f.emit(asm.StoreMem(asm.R2, 0, f.scalar(), asm.DWord))
		f.overwriteStack()
		return
	case 2: // spill the frame pointer, and compute the pointer after reloading it
		where := int16(f.slot(8))
		f.emit(asm.Mov.Reg(asm.R1, asm.RFP), asm.StoreMem(asm.RFP, where, asm.R1, asm.DWord),
			asm.LoadMem(asm.R2, asm.RFP, where, asm.DWord), asm.Add.Imm(asm.R2, int32(at)))
		f.emit(asm.StoreMem(asm.R2, 0, f.scalar(), asm.DWord))
		f.overwriteStack()
		return
	}

	f.emit(asm.StoreMem(asm.R2, 0, f.scalar(), asm.DWord), asm.LoadMem(asm.R3, asm.R2, 0, asm.Word),
		asm.Add.Reg(f.scalar(), asm.R3))
}

// overwriteStack fills the stack with scalars, erasing pointers: an address in a result would change with each run.
func (f *function) overwriteStack() {
	for offset := 16; offset <= 8+f.stack; offset += 8 {
		f.emit(asm.StoreMem(asm.RFP, int16(-offset), f.scalar(), asm.DWord))
	}
}

// atomic adds to a place on the stack.
func (f *function) atomic() {
	f.emit(asm.Mov.Reg(asm.R1, f.scalar()), FetchAdd(asm.RFP, asm.R1, asm.DWord, int16(f.slot(8))),
		asm.Xor.Reg(f.scalar(), asm.R1))
}

// block emits a few statements inside another.
func (f *function) block() {
	f.depth++
	f.statements(1 + f.gen.rng.IntN(2))
	f.depth--
}

// branch emits a conditional jump over a block, unless blocks are already nested two deep.
func (f *function) branch() {
	if f.depth > 1 {
		return
	}

	ops := []asm.JumpOp{asm.JEq, asm.JNE, asm.JGT, asm.JLE, asm.JSGT, asm.JSLT, asm.JSet}
	op, end := ops[f.gen.rng.IntN(len(ops))], f.gen.name("end")
	switch f.gen.rng.IntN(4) {
	case 0:
		f.emit(op.Imm(f.scalar(), int32(f.gen.rng.IntN(1000)), end))
	case 1:
		f.emit(op.Imm32(f.scalar(), int32(f.gen.rng.IntN(1000)), end))
	case 2:
		f.emit(op.Reg(f.scalar(), f.scalar(), end))
	case 3:
		f.emit(op.Reg32(f.scalar(), f.scalar(), end))
	}

	f.block()
	f.label(end)
}

// loop emits a loop. Its counter is on the stack, in a place that the statements in the loop do not use.
func (f *function) loop() {
	if f.depth > 0 || f.stack < 16 {
		return
	}

	f.stack -= 8 // reserve the lowest word for the counter
	counter, again := int16(-16-f.stack), f.gen.name("again")
	f.emit(asm.Mov.Imm(asm.R1, 0), asm.StoreMem(asm.RFP, counter, asm.R1, asm.DWord))

	f.label(again)
	f.depth = 2 // rules out branches, loops and functions in the body
	f.statements(1)
	f.depth = 0
	f.emit(
		asm.LoadMem(asm.R1, asm.RFP, counter, asm.DWord),
		asm.Add.Imm(asm.R1, 1),
		asm.StoreMem(asm.RFP, counter, asm.R1, asm.DWord),
		asm.JLT.Imm(asm.R1, int32(2+f.gen.rng.IntN(3)), again),
	)
	f.stack += 8
}

// array adds a map with four entries of eight bytes, unless it exists.
func (g *generator) array(name string, kind ebpf.MapType) {
	if g.maps[name] == nil {
		g.maps[name] = &ebpf.MapSpec{Name: name, Type: kind, KeySize: 4, ValueSize: 8, MaxEntries: 4}
	}
}

// mapHelper looks up an entry in an array or a hash, and changes or creates it.
func (f *function) mapHelper() {
	name := "counts"
	at := int16(f.slot(4))
	done := f.gen.name("done")
	f.gen.array("counts", ebpf.Array)
	if f.gen.chance(2) {
		name = "seen"
		f.gen.array(name, ebpf.Hash)
	}

	f.emit(
		asm.StoreImm(asm.RFP, at, int64(f.gen.rng.IntN(4)), asm.Word),
		asm.LoadMapPtr(asm.R1, 0).WithReference(name), asm.Mov.Reg(asm.R2, asm.RFP), asm.Add.Imm(asm.R2, int32(at)),
		asm.FnMapLookupElem.Call(),
	)

	if name == "seen" && f.stack >= 16 {
		have, value := f.gen.name("have"), int16(-8-f.stack)
		if at < value+8 { // the key is where the value would be
			value += 8
		}
		f.emit(
			asm.JNE.Imm(asm.R0, 0, have),
			asm.StoreMem(asm.RFP, value, f.scalar(), asm.DWord),
			asm.LoadMapPtr(asm.R1, 0).WithReference(name), asm.Mov.Reg(asm.R2, asm.RFP), asm.Add.Imm(asm.R2, int32(at)),
			asm.Mov.Reg(asm.R3, asm.RFP), asm.Add.Imm(asm.R3, int32(value)), asm.Mov.Imm(asm.R4, 0),
			asm.FnMapUpdateElem.Call(),
			asm.Ja.Label(done),
		)
		f.label(have)
	} else {
		f.emit(asm.JEq.Imm(asm.R0, 0, done))
	}

	f.emit(asm.Mov.Reg(asm.R1, f.scalar()), asm.AddAtomic.Mem(asm.R0, asm.R1, asm.DWord, 0),
		asm.LoadMem(asm.R1, asm.R0, 0, asm.DWord), asm.Xor.Reg(f.scalar(), asm.R1))
	f.label(done)
}

// mapAddress reads a constant and changes a global variable.
func (f *function) mapAddress() {
	if f.gen.maps[".bss"] == nil {
		f.gen.maps[".bss"] = &ebpf.MapSpec{Name: ".bss", Type: ebpf.Array, KeySize: 4, ValueSize: 32, MaxEntries: 1}
	}
	if f.gen.maps[".rodata"] == nil {
		content := make([]byte, 16)
		for i := range content {
			content[i] = byte(f.gen.rng.Uint32())
		}
		f.gen.maps[".rodata"] = &ebpf.MapSpec{
			Name: ".rodata", Type: ebpf.Array, KeySize: 4, ValueSize: 16, MaxEntries: 1, Flags: 1 << 7, // BPF_F_RDONLY_PROG
			Contents: []ebpf.MapKV{{Key: uint32(0), Value: content}},
		}
	}

	f.emit(
		asm.LoadMapValue(asm.R1, 0, uint32(4*f.gen.rng.IntN(4))).WithReference(".rodata"),
		asm.LoadMem(asm.R2, asm.R1, 0, asm.Word),
		asm.LoadMapValue(asm.R1, 0, uint32(8*f.gen.rng.IntN(4))).WithReference(".bss"),
		asm.LoadMem(asm.R3, asm.R1, 0, asm.DWord),
		asm.Add.Reg(asm.R3, asm.R2), asm.StoreMem(asm.R1, 0, asm.R3, asm.DWord), asm.Xor.Reg(f.scalar(), asm.R3),
	)
}

// call calls a new function that takes scalars. It is static or global; the verifier checks global ones separately.
func (f *function) call() {
	if f.depth > 0 || len(f.gen.subs) > 4 {
		return
	}

	name, linkage := f.gen.name("fn"), btf.StaticFunc
	if f.gen.chance(2) {
		linkage = btf.GlobalFunc
	}
	sub := f.gen.function(false) // without the program's context
	sub.leaf = f.leaf || len(f.gen.subs) > 0
	f.gen.subs = append(f.gen.subs, nil)
	at := len(f.gen.subs) - 1

	sub.emit(asm.Mov.Reg(sub.scalars[0], asm.R1), asm.Xor.Reg32(sub.scalars[0], asm.R2))
	sub.initLocals(1)
	sub.statements(3)
	sub.emit(asm.Mov.Reg32(asm.R0, sub.scalar()), asm.Return())
	f.gen.annotate(sub.insns, name, numberType(2, linkage))
	f.gen.subs[at] = sub.insns

	f.emit(asm.Mov.Reg32(asm.R1, f.scalar()), asm.Mov.Reg32(asm.R2, f.scalar()), asm.Call.Label(name),
		asm.Add.Reg32(f.scalar(), asm.R0))
}

// callback makes the kernel call a new function several times (bpf_loop, Linux 5.17). It adds to a number on the
// caller's stack.
func (f *function) callback() {
	if f.depth > 0 || !f.gen.btf || len(f.gen.subs) > 4 {
		return
	}

	name, at := f.gen.name("each"), f.slot(8)
	body := asm.Instructions{
		asm.LoadMem(asm.R3, asm.R2, 0, asm.DWord), asm.Add.Reg(asm.R3, asm.R1), asm.Mul.Imm(asm.R3, 3),
		asm.StoreMem(asm.R2, 0, asm.R3, asm.DWord), asm.Mov.Imm(asm.R0, 0), asm.Return(),
	}
	f.gen.annotate(body, name, &btf.Func{Linkage: btf.StaticFunc, Type: &btf.FuncProto{
		Return: integer(),
		Params: []btf.FuncParam{{Name: "i", Type: integer()}, {Name: "at", Type: &btf.Pointer{Target: &btf.Void{}}}},
	}})
	f.gen.subs = append(f.gen.subs, body)

	reference := asm.Instruction{OpCode: asm.LoadImmOp(asm.DWord), Dst: asm.R2, Src: asm.PseudoFunc, Constant: -1}
	f.emit(
		asm.Mov.Imm(asm.R1, int32(1+f.gen.rng.IntN(4))), reference.WithReference(name),
		asm.Mov.Reg(asm.R3, asm.RFP), asm.Add.Imm(asm.R3, int32(at)), asm.Mov.Imm(asm.R4, 0), asm.FnLoop.Call(),
		asm.LoadMem(asm.R1, asm.RFP, int16(at), asm.DWord), asm.Xor.Reg(f.scalar(), asm.R1),
	)
}

// FetchAdd adds src to memory and sets src to the old value. cilium/ebpf v0.22 encodes an atomic operation from the
// instruction's constant, which its own constructor does not set.
func FetchAdd(dst, src asm.Register, size asm.Size, offset int16) asm.Instruction {
	add := asm.FetchAdd.Mem(dst, src, size, offset)
	add.Constant = int64(asm.FetchAdd >> 8)
	return add
}

func (f *function) readContextField() {
	fields := contexts[f.gen.options.Type].fields
	f.loadContext(asm.R1)
	f.emit(asm.LoadMem(asm.R2, asm.R1, fields[f.gen.rng.IntN(len(fields))], asm.Word), asm.Add.Reg(f.scalar(), asm.R2))
}

// packet reads a byte of the packet, and may change it.
func (f *function) packet() {
	kind := contexts[f.gen.options.Type]
	if kind.end == 0 {
		return
	}

	outside, at := f.gen.name("outside"), int16(f.gen.rng.IntN(60))
	f.loadContext(asm.R1)
	f.emit(
		asm.LoadMem(asm.R2, asm.R1, kind.data, asm.Word), asm.LoadMem(asm.R3, asm.R1, kind.end, asm.Word),
		asm.Mov.Reg(asm.R4, asm.R2), asm.Add.Imm(asm.R4, int32(at)+1), asm.JGT.Reg(asm.R4, asm.R3, outside),
		asm.LoadMem(asm.R5, asm.R2, at, asm.Byte), asm.Add.Reg(f.scalar(), asm.R5),
	)
	if f.gen.options.Writes && kind.writesPacket && at >= 14 { // context fields depend on the Ethernet header
		f.emit(asm.StoreMem(asm.R2, at, f.scalar(), asm.Byte))
	}
	f.label(outside)
}

// changePacket calls a helper that invalidates all packet pointers. An XDP program may shorten the packet.
func (f *function) changePacket() {
	if !f.gen.options.Writes || !contexts[f.gen.options.Type].writesPacket {
		return
	}

	f.loadContext(asm.R1)
	switch {
	case f.gen.options.Type != ebpf.XDP:
		f.emit(asm.Mov.Imm(asm.R2, 0), asm.FnSkbPullData.Call())
	case f.gen.chance(2):
		f.emit(asm.Mov.Imm(asm.R2, -1), asm.FnXdpAdjustTail.Call())
	default:
		f.emit(asm.Mov.Imm(asm.R2, 0), asm.FnXdpAdjustHead.Call())
	}
	f.emit(asm.Add.Reg(f.scalar(), asm.R0))
}

func (f *function) earlyExit() {
	next := f.gen.name("next")
	f.emit(asm.JNE.Imm(f.scalar(), int32(f.gen.rng.IntN(4)), next))
	verdicts := f.gen.options.Verdicts
	f.exit(verdicts[f.gen.rng.IntN(len(verdicts))])
	f.label(next)
}

// tailCall makes a tail call through the map, to an entry that may be empty.
func (f *function) tailCall() {
	skip := f.gen.name("skip")
	f.emit(asm.JSet.Imm(f.scalar(), 1, skip))
	f.loadContext(asm.R1)
	f.emit(asm.LoadMapPtr(asm.R2, 0).WithReference("leaves"),
		asm.Mov.Imm(asm.R3, int32(f.gen.rng.IntN(4))), asm.FnTailCall.Call())
	f.label(skip)
}
