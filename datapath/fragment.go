package datapath

import (
	"cmp"
	"fmt"
	"iter"
	"math"
	"reflect"
	"strconv"
	"strings"

	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"

	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// fragment is a program that is ready to become part of another program: its maps are merged, and its functions have
// unique names. It shares only type information with its source, and does not change it.
type fragment struct {
	facts
	functions []*function
	names     []string // of functions, in the new program

	// subs holds all functions except the main one. They are emitted after the function that contains the main one.
	subs asm.Instructions
}

// newFragment names the functions and copies all except the main one.
func newFragment(program asm.Instructions, prefix string) (*fragment, error) {
	functions, err := splitFunctions(program)
	if err != nil {
		return nil, err
	}

	f := &fragment{functions: functions}
	if f.facts, err = inspectFunctions(functions); err != nil {
		return nil, err
	}

	f.names = nameFunctions(functions, prefix)
	for n := 1; n < len(functions); n++ {
		code, err := f.emit(n, nil)
		if err != nil {
			return nil, err
		}
		code[0] = withFuncInfo(code[0], f.names[n], btf.FuncMetadata(&functions[n].code[0]))
		f.subs = append(f.subs, code...)
	}
	return f, nil
}

// called returns the main function as a separate function named symbol. The function is global, so the kernel
// verifies it separately and assumes nothing about its return value. This is necessary if it makes tail calls.
// A global function must return a scalar, but XDP and TC programs may return anything (check_return_code in
// kernel/bpf/verifier.c), so called converts the return value.
func (f *fragment) called(symbol string, proto *btf.FuncProto) (asm.Instructions, error) {
	fn := f.functions[0]
	code, err := f.emit(0, func(b *body, i int) {
		if fn.targeted[i] || i == 0 || !setsScalar(&fn.code[i-1]) {
			b.emit(asm.Mov.Reg32(asm.R0, asm.R0))
		}
	})
	if err != nil {
		return nil, err
	}

	code[0] = withFuncInfo(code[0], symbol, &btf.Func{Name: symbol, Type: proto, Linkage: btf.GlobalFunc})
	return code, nil
}

// emit copies function n. beforeExit, if set, can emit instructions before the exit with index i.
func (f *fragment) emit(n int, beforeExit func(b *body, i int)) (asm.Instructions, error) {
	fn := f.functions[n]
	b := newBody(len(fn.code))
	for i := range fn.code {
		b.at[i] = len(b.out)
		ins := withoutNames(&fn.code[i])
		if isExit(&ins) && beforeExit != nil {
			beforeExit(b, i)
		}

		switch {
		case fn.targets[i] >= 0:
			b.emitJump(ins, fn.targets[i])
		case fn.calls[i] >= 0:
			b.emit(withCallee(ins, f.names[fn.calls[i]]))
		default:
			b.emit(ins)
		}
	}
	return b.finish()
}

// setsScalar reports whether the instruction is certain to leave a scalar in r0. The instruction must fall through.
func setsScalar(ins *asm.Instruction) bool {
	return ins.Dst == asm.R0 && (ins.OpCode.Class() == asm.ALUClass || ins.OpCode == asm.Mov.Op(asm.ImmSource))
}

// mapLoads yields the instructions that load a map, or the address of a value in a map.
func (f *fragment) mapLoads() iter.Seq[*asm.Instruction] {
	return func(yield func(*asm.Instruction) bool) {
		for _, fn := range f.functions {
			for i := range fn.code {
				if fn.code[i].IsLoadFromMap() && !yield(&fn.code[i]) {
					return
				}
			}
		}
	}
}

// withFuncInfo adds a name, BTF and a source line to the first instruction of a function.
// The kernel requires each of them for all functions if one function has it (check_btf_func, check_btf_line).
// A function without types gets the type of a static function that returns an int, as tail calls and callbacks require.
// The kernel does not check the arguments of a static function.
func withFuncInfo(first asm.Instruction, name string, fn *btf.Func) asm.Instruction {
	if fn == nil {
		fn = &btf.Func{
			Type: &btf.FuncProto{Return: &btf.Int{Name: "int", Size: 4, Encoding: btf.Signed}}, Linkage: btf.StaticFunc,
		}
	}

	named := *fn
	named.Name = name
	first = btf.WithFuncMetadata(first.WithSymbol(name), &named)
	if first.Source() == nil {
		first = first.WithSource(asm.Comment(name))
	}
	return first
}

// withoutNames returns a copy without the metadata that is valid only in the old program: symbol, function,
// and metadata of other libraries.
func withoutNames(old *asm.Instruction) asm.Instruction {
	ins := *old
	if ins.Metadata == (asm.Metadata{}) {
		return ins
	}

	for _, key := range foreignMetadataKeys(old) { // reflection would move the copy to the heap
		ins.Metadata.Set(key, nil)
	}
	if ins.Symbol() != "" {
		ins = ins.WithSymbol("")
	}
	if btf.FuncMetadata(&ins) != nil {
		ins = btf.WithFuncMetadata(ins, nil)
	}
	return ins
}

// foreignMetadataKeys returns the keys of metadata from packages other than cilium/ebpf, such as the basic blocks of
// Cilium's analysis, which would be wrong in another program. The library cannot list the keys, so this function reads
// an unexported field. If that field changes, the metadata stays.
func foreignMetadataKeys(ins *asm.Instruction) (keys []any) {
	// Fields are accessed by index, because a lookup by name costs more than the rest of the copy.
	const headField, nextField, keyField = 0, 0, 1

	note := field(reflect.ValueOf(&ins.Metadata), headField)
	for note.Kind() == reflect.Pointer && !note.IsNil() {
		key := field(note, keyField)
		if key.Kind() != reflect.Interface {
			break
		}
		t := key.Elem().Type()
		if !strings.Contains(t.PkgPath(), "github.com/cilium/ebpf") && t != reflect.TypeFor[naming.Origin]() {
			keys = append(keys, reflect.NewAt(key.Type(), key.Addr().UnsafePointer()).Elem().Interface())
		}
		note = field(note, nextField)
	}
	return keys
}

// field returns a field of the struct at a pointer, or the zero Value.
func field(pointer reflect.Value, n int) reflect.Value {
	if s := pointer.Elem(); s.Kind() == reflect.Struct && n < s.NumField() {
		return s.Field(n)
	}
	return reflect.Value{}
}

// withCallee sets the target of a call or function pointer to a function name.
func withCallee(ins asm.Instruction, name string) asm.Instruction {
	ins.Constant = -1
	return ins.WithReference(name)
}

// nameFunctions returns unique names with the prefix. They contain only letters, digits and underscores, as the kernel
// requires (kernel/bpf/btf.c, btf_name_valid_identifier). Without a prefix, valid names do not change.
func nameFunctions(functions []*function, prefix string) []string {
	const maxLength = 112 // KSYM_NAME_LEN of kernels before 6.1, with room for a suffix
	names := make([]string, len(functions))

	taken := make(map[string]bool, len(functions))
	for n, fn := range functions {
		base := prefix + naming.Identifier(cmp.Or(fn.name, "function"))
		base = base[:min(len(base), maxLength)]
		name := base
		for suffix := n; taken[name]; suffix++ {
			name = base + "_" + strconv.Itoa(suffix)
		}
		names[n], taken[name] = name, true
	}
	return names
}

// body collects a function's rewritten instructions. Jump offsets are set last, so that instructions can be added and
// dropped until then.
type body struct {
	out   asm.Instructions
	at    []int // new index by old index, also for omitted instructions and for the end of the function
	jumps []jump
}

// jump is a jump from a new index to an old index.
type jump struct{ from, to int }

func newBody(size int) *body {
	const spare = 8 // room for added instructions, to avoid a reallocation
	return &body{out: make(asm.Instructions, 0, size+spare), at: make([]int, size+1)}
}

func (b *body) emit(ins asm.Instruction) { b.out = append(b.out, ins) }

func (b *body) emitJump(ins asm.Instruction, to int) {
	b.jumps = append(b.jumps, jump{from: len(b.out), to: to})
	b.emit(ins)
}

// finish sets the offsets of jumps and removes their labels, which would have to be unique in the program.
func (b *body) finish() (asm.Instructions, error) {
	b.at[len(b.at)-1] = len(b.out)
	offsets := offsetsOf(b.out)

	for _, j := range b.jumps {
		ins := &b.out[j.from]
		distance := offsets[b.at[j.to]] - offsets[j.from] - 1
		if ins.Reference() != "" {
			*ins = ins.WithReference("")
		}

		if isLongJump(ins) {
			ins.Constant = int64(distance)
			continue
		}
		if distance < math.MinInt16 || distance > math.MaxInt16 {
			return nil, &refusal{
				fmt.Sprintf("jumps over %d instructions, which exceeds the maximum jump offset", distance),
				"call its functions instead of inlining them",
			}
		}
		ins.Offset = int16(distance)
	}
	return b.out, nil
}
