package random

import (
	"cmp"
	"fmt"
	"math/rand/v2"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
)

// Program is the name of the program that [Collection] makes.
const Program = "random"

// Options limit the random program that [Collection] makes.
type Options struct {
	Type       ebpf.ProgramType // XDP, SchedCLS, CGroupSKB, SkLookup, CGroupSockAddr, CGroupSock or SockOps
	AttachType ebpf.AttachType
	Verdicts   []int32 // the return values; at least one
	Post       bool    // the program takes, as a second argument, the verdict so far
	TailCalls  bool    // the program may make tail calls
	Writes     bool    // the program may change the packet (XDP and TC)
	Statements int     // approximate number; zero: 12
}

// Collection returns a random program that the verifier accepts, in a collection with the maps and programs that it
// uses. A program with Post can be loaded after [Alone].
//
// The program has loops, branches, several exits, and functions with and without BTF. It uses the stack
// directly and by pointers, and maps by helper and by address. Its results depend only on its input and maps.
// The same state of rng makes the same program.
func Collection(rng *rand.Rand, o Options) *ebpf.CollectionSpec {
	o.Statements = cmp.Or(o.Statements, 12)
	g := &generator{rng: rng, options: o, btf: rng.IntN(4) > 0, maps: map[string]*ebpf.MapSpec{}}
	g.lines = g.btf && g.chance(2)

	spec := &ebpf.CollectionSpec{Maps: g.maps, Programs: map[string]*ebpf.ProgramSpec{}}
	if o.TailCalls {
		g.addLeaves(spec)
	}
	spec.Programs[Program] = g.program(Program, o.Post)
	return spec
}

// generator is the common state for the functions of one collection.
type generator struct {
	rng     *rand.Rand
	options Options
	btf     bool // functions have types
	lines   bool // functions have line information
	maps    map[string]*ebpf.MapSpec
	names   int                // number of names so far
	subs    []asm.Instructions // functions of the current program
}

// chance returns true once in n times on average.
func (g *generator) chance(n int) bool { return g.rng.IntN(n) == 0 }

// name returns a new name. A program's labels and functions share one namespace.
func (g *generator) name(of string) string {
	g.names++
	return fmt.Sprintf("%s_%d", of, g.names)
}

// program makes a program with all functions that it calls.
func (g *generator) program(name string, post bool) *ebpf.ProgramSpec {
	g.subs = nil
	insns := g.entry(name, post)
	for _, sub := range g.subs {
		insns = append(insns, sub...)
	}
	return &ebpf.ProgramSpec{
		Name: name, Type: g.options.Type, AttachType: g.options.AttachType, License: "Dual MIT/GPL", Instructions: insns,
	}
}

// addLeaves adds the targets of tail calls, in a map that also has empty entries.
func (g *generator) addLeaves(spec *ebpf.CollectionSpec) {
	leaves := &ebpf.MapSpec{Name: "leaves", Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 4}
	for i := range g.rng.IntN(3) {
		name := fmt.Sprintf("leaf_%d", i)
		leafGenerator := *g
		leafGenerator.options.TailCalls = false
		leafGenerator.options.Statements = 4
		spec.Programs[name] = leafGenerator.program(name, false) // takes no verdict argument
		g.names = leafGenerator.names
		leaves.Contents = append(leaves.Contents, ebpf.MapKV{Key: uint32(i), Value: name})
	}

	g.maps["leaves"] = leaves
}

// entry makes the function that the kernel calls.
func (g *generator) entry(name string, post bool) asm.Instructions {
	f := g.function(true) // with the program's context
	if f.ctx == 0 {
		f.emit(asm.StoreMem(asm.RFP, -8, asm.R1, asm.DWord))
	} else {
		f.emit(asm.Mov.Reg(f.ctx, asm.R1))
	}
	first := 0
	if post {
		f.emit(asm.Mov.Reg(f.scalars[0], asm.R2))
		first = 1
	}

	f.initLocals(first)
	f.statements(g.options.Statements)
	f.returnVerdict()

	g.annotate(f.insns, name, f.entryType(post))
	return f.insns
}

// returnVerdict emits code that returns one of the verdicts. Each verdict has its own exit.
func (f *function) returnVerdict() {
	verdicts := f.gen.options.Verdicts
	f.emit(asm.Mov.Reg(asm.R1, f.scalar()), asm.Mod.Imm(asm.R1, int32(len(verdicts))))
	for i, v := range verdicts {
		next := f.gen.name("verdict")
		if i < len(verdicts)-1 {
			f.emit(asm.JNE.Imm(asm.R1, int32(i), next))
		}
		f.exit(v)
		f.label(next)
	}
	f.pending = ""
}

func (f *function) exit(verdict int32) {
	if f.gen.chance(2) {
		f.emit(asm.Mov.Imm32(asm.R0, verdict), asm.LSh.Imm(asm.R0, 32), asm.ArSh.Imm(asm.R0, 32))
	} else {
		f.emit(asm.Mov.Imm(asm.R0, verdict))
	}
	f.emit(asm.Return())
}

// function is a function that is being generated. It keeps its context, if any, in a register or at the top
// of its stack, and scalars in other callee-saved registers. R0 to R5 are free between statements.
// The stack below the context, down to -8-stack, is initialized at the start.
type function struct {
	gen     *generator
	insns   asm.Instructions
	context bool
	ctx     asm.Register   // zero: at the top of the stack
	scalars []asm.Register // at least one
	stack   int            // bytes, a multiple of 8
	pending string         // label of the next instruction
	depth   int            // nesting depth of blocks
	leaf    bool           // calls no functions
}

// function chooses the registers and the size of the stack.
func (g *generator) function(context bool) *function {
	f := &function{gen: g, context: context, stack: 8 * (1 + g.rng.IntN(6))}
	if context && g.chance(8) { // three nested frames must fit in 512 bytes
		f.stack = 8 * (10 + g.rng.IntN(20))
	}

	saved := []asm.Register{asm.R6, asm.R7, asm.R8, asm.R9}
	g.rng.Shuffle(len(saved), func(i, j int) { saved[i], saved[j] = saved[j], saved[i] })
	if context && !g.chance(3) {
		f.ctx, saved = saved[0], saved[1:]
	}
	f.scalars = saved[:1+g.rng.IntN(len(saved))]
	return f
}

// emit appends instructions. The first gets the pending label, if any.
func (f *function) emit(insns ...asm.Instruction) {
	if f.pending != "" && len(insns) > 0 {
		insns[0] = insns[0].WithSymbol(f.pending)
		f.pending = ""
	}
	f.insns = append(f.insns, insns...)
}

func (f *function) label(name string) {
	if f.pending != "" { // an instruction can have only one label
		f.emit(asm.Mov.Imm(asm.R0, 0))
	}
	f.pending = name
}

// initLocals initializes the stack, and the scalar registers from index first on.
func (f *function) initLocals(first int) {
	for _, r := range f.scalars[first:] {
		f.emit(asm.Mov.Imm(r, int32(f.gen.rng.Uint32())))
	}
	f.overwriteStack()
}

// scalar returns a random register that contains a number.
func (f *function) scalar() asm.Register { return f.scalars[f.gen.rng.IntN(len(f.scalars))] }

func (f *function) loadContext(r asm.Register) {
	if f.ctx == 0 {
		f.emit(asm.LoadMem(r, asm.RFP, -8, asm.DWord))
		return
	}
	f.emit(asm.Mov.Reg(r, f.ctx))
}

// slot returns a random stack offset that is aligned to size.
func (f *function) slot(size int) int {
	places := f.stack / size
	return -8 - f.stack + size*f.gen.rng.IntN(places)
}

// annotate sets the name of a function, and its type and line if the program has them.
func (g *generator) annotate(insns asm.Instructions, name string, fn *btf.Func) {
	first := insns[0].WithSymbol(name)
	if g.btf {
		fn.Name = name
		first = btf.WithFuncMetadata(first, fn)
	}
	if g.lines {
		first = first.WithSource(asm.Comment("the random function " + name))
	}
	insns[0] = first
}

func (f *function) entryType(post bool) *btf.Func {
	proto := &btf.FuncProto{
		Return: integer(),
		Params: []btf.FuncParam{{
			Name: "ctx", Type: &btf.Pointer{Target: &btf.Struct{Name: contexts[f.gen.options.Type].name}},
		}},
	}
	if post {
		proto.Params = append(proto.Params, btf.FuncParam{Name: "verdict", Type: integer()})
	}
	return &btf.Func{Type: proto, Linkage: btf.GlobalFunc}
}

func numberType(params int, linkage btf.FuncLinkage) *btf.Func {
	proto := &btf.FuncProto{Return: integer()}
	for i := range params {
		proto.Params = append(proto.Params, btf.FuncParam{Name: string(rune('a' + i)), Type: integer()})
	}
	return &btf.Func{Type: proto, Linkage: linkage}
}

func integer() btf.Type { return &btf.Int{Name: "int", Size: 4, Encoding: btf.Signed} }

// contexts are the kernel's names of the contexts (include/uapi/linux/bpf.h), and the offsets of 32-bit fields that
// every program may read and that do not depend on earlier programs.
var contexts = map[ebpf.ProgramType]struct {
	name         string
	fields       []int16
	data, end    int16 // offsets of the packet's bounds; zero end: no packet
	writesPacket bool
}{
	ebpf.XDP:            {name: "xdp_md", fields: []int16{12, 16}, data: 0, end: 4, writesPacket: true},
	ebpf.SchedCLS:       {name: "__sk_buff", fields: []int16{0, 4, 16}, data: 76, end: 80, writesPacket: true},
	ebpf.CGroupSKB:      {name: "__sk_buff", fields: []int16{0, 4, 16}, data: 76, end: 80},
	ebpf.SkLookup:       {name: "bpf_sk_lookup", fields: []int16{8, 12}},
	ebpf.CGroupSockAddr: {name: "bpf_sock_addr", fields: []int16{0}},
	ebpf.CGroupSock:     {name: "bpf_sock", fields: []int16{4, 8, 12}},
	ebpf.SockOps:        {name: "bpf_sock_ops", fields: []int16{0, 20}},
}
