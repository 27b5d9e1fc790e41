package mapstate

import (
	"fmt"
	"maps"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// A timer, work queue or task work holds a reference to the program that set its callback. In a map that is kept, it
// keeps running the old code with the old maps. User space can neither see nor copy it, and a new map would be no
// better, because the program may have recorded elsewhere that the timer is running.

// CheckTimers refuses to keep a map with timers unless their callbacks do the same as those of the next version.
func CheckTimers(old, next Definition, kept func(key string) bool) error {
	if differ(old.Callbacks, next.Callbacks) {
		return refuse("its timers would keep running the previous code of their callbacks")
	}
	for _, key := range next.Uses {
		if !kept(key) {
			return refuse("its timers would keep using the previous version of %q", key)
		}
	}
	return nil
}

// callbacksOf returns a digest of all callbacks of the objects that use a map, and the maps that these callbacks use.
// The digest does not depend on the way in which the objects are linked.
func callbacksOf(spec *ebpf.CollectionSpec, key string) (sum string, uses []string) {
	users := map[string]bool{}
	for _, p := range spec.Programs {
		for _, ins := range p.Instructions {
			if ins.IsLoadFromMap() && slices.Contains(withInnerMaps(spec, ins.Reference()), key) {
				users[originOf(ins)] = true
			}
		}
	}

	r := callbackReader{spec: spec, uses: map[string]bool{key: true}}
	digests := map[string]bool{}
	for _, p := range spec.Programs {
		for i, ins := range p.Instructions {
			if ins.IsLoadOfFunctionPointer() && users[originOf(ins)] && !callsAtOnce(p.Instructions[i:]) {
				digests[r.digestFunction(p.Instructions, ins.Reference())] = true
			}
		}
	}

	sorted := slices.Sorted(maps.Keys(digests))
	return digest(fmt.Append(nil, sorted)), slices.Sorted(maps.Keys(r.uses))
}

func originOf(ins asm.Instruction) string {
	prefix, _ := ins.Metadata.Get(naming.Origin{}).(string)
	return prefix
}

func withInnerMaps(spec *ebpf.CollectionSpec, key string) []string {
	keys := []string{key}
	if m := spec.Maps[key]; m != nil && m.InnerMap != nil {
		for _, kv := range m.Contents {
			if inner, ok := kv.Value.(string); ok {
				keys = append(keys, inner)
			}
		}
	}
	return keys
}

// callsAtOnce reports whether the next call is bpf_loop or bpf_for_each_map_elem, which do not keep their callback.
func callsAtOnce(code asm.Instructions) bool {
	i := slices.IndexFunc(code, func(ins asm.Instruction) bool { return ins.OpCode.JumpOp() == asm.Call })
	return i >= 0 && code[i].IsBuiltinCall() &&
		slices.Contains([]asm.BuiltinFunc{asm.FnLoop, asm.FnForEachMapElem}, asm.BuiltinFunc(code[i].Constant))
}

// callbackReader digests the code of timer callbacks, so that two versions of a program can be compared.
type callbackReader struct {
	spec *ebpf.CollectionSpec
	uses map[string]bool // keys of the maps that the callbacks use, without constant sections
}

// digestFunction returns a digest of a function and its callees that does not depend on their names.
func (r callbackReader) digestFunction(code asm.Instructions, symbol string) string {
	isFunction := map[string]bool{}
	for _, ins := range code {
		if ins.IsFunctionReference() && ins.Reference() != "" {
			isFunction[ins.Reference()] = true
		}
	}

	var text []byte
	for n, queue := 0, []string{symbol}; n < len(queue); n++ {
		start := slices.IndexFunc(code, func(ins asm.Instruction) bool { return ins.Symbol() == queue[n] })
		for i, ins := range code[max(start, 0):] {
			if i > 0 && isFunction[ins.Symbol()] {
				break
			}

			operand := fmt.Sprint(ins.Constant, ins.Reference())
			if ins.IsFunctionReference() {
				if !slices.Contains(queue, ins.Reference()) {
					queue = append(queue, ins.Reference())
				}
				operand = fmt.Sprint(slices.Index(queue, ins.Reference()))
			} else if ins.IsLoadFromMap() && r.spec.Maps[ins.Reference()] != nil {
				operand = r.recordMapLoad(ins)
			}
			text = fmt.Appendln(text, uint16(ins.OpCode), ins.Dst, ins.Src, ins.Offset, operand)
		}
	}
	return digest(text)
}

// recordMapLoad returns the text that stands for a map load in a callback's digest, which must not depend on how the
// object was linked. A constant is represented by its value. Any other map is represented by its name in the object,
// and is added to r.uses.
func (r callbackReader) recordMapLoad(ins asm.Instruction) string {
	key := ins.Reference()
	offset := uint32(ins.Constant >> 32) // the immediate's upper half is the offset into the map's value
	if !Constant(r.spec.Maps[key].Name) {
		for _, used := range withInnerMaps(r.spec, key) {
			r.uses[used] = true
		}
		name, _ := naming.CutMap(originOf(ins), key)
		return fmt.Sprint(name, offset)
	}

	for _, v := range variablesOf(r.spec, key, layouts{}) {
		if v.Offset <= offset && offset < v.Offset+v.Size {
			return fmt.Sprint(v.Initial, offset-v.Offset)
		}
	}
	return fmt.Sprint(digest(SectionData(r.spec, key)), offset)
}
