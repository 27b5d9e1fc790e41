package mapstate

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
)

// Definition has the properties of a map that the kernel does not report to every process. It is stored as JSON.
type Definition struct {
	Key, Value string     `json:",omitempty"` // layouts; empty without BTF
	Extra      uint64     `json:",omitempty"`
	Inner      string     `json:",omitempty"` // type and sizes of the inner maps; Key and Value are theirs
	Contents   string     `json:",omitempty"` // digest of the initial entries
	Variables  []Variable `json:",omitempty"` // of a data section
	Callbacks  string     `json:",omitempty"` // of a map with timers: digest of the code that they may run
	Uses       []string   `json:"-"`          // keys of the maps that this code writes or reads, with the map itself
	Observed   bool       `json:"-"`          // read from the kernel, which does not know the initial values
}

// Variable is a global variable.
type Variable struct {
	Name         string
	Offset, Size uint32
	Layout       string `json:",omitempty"`
	Initial      string `json:",omitempty"` // digest of the initial value
}

// Constant reports whether a map is a section of constants, which are a part of the code.
func Constant(name string) bool {
	return strings.HasPrefix(name, ".rodata") || strings.HasPrefix(name, ".kconfig")
}

// Define returns the definition of a map of a collection.
func Define(spec *ebpf.CollectionSpec, key string) Definition {
	m := spec.Maps[key]
	types := layouts{}
	if variables := variablesOf(spec, key, types); len(variables) > 0 {
		return Definition{Variables: variables}
	}

	d := Definition{Key: types.of(m.Key), Value: types.of(m.Value), Extra: m.MapExtra}
	if inner := m.InnerMap; inner != nil {
		d.Key += types.of(inner.Key)
		d.Value = types.of(inner.Value)
		d.Inner = fmt.Sprint(inner.Type, " ", inner.KeySize, "/", inner.ValueSize)
	}

	var sum contents
	for _, kv := range m.Contents {
		sum.add(m.Type, encode(kv.Key), encode(kv.Value))
	}
	d.Contents = sum.String()

	if types.haveTimers() {
		d.Callbacks, d.Uses = callbacksOf(spec, key)
	}
	return d
}

// variablesOf returns a section's variables, including static ones, which may appear only in its BTF.
func variablesOf(spec *ebpf.CollectionSpec, section string, types layouts) []Variable {
	byName := map[string]Variable{}
	for _, v := range sectionVariables(spec.Maps[section].Value, types) {
		byName[v.Name] = v
	}

	for key, v := range spec.Variables {
		if name := cmp.Or(v.Name, key); v.SectionName == section {
			found := Variable{Name: name, Offset: v.Offset, Size: v.Size()}
			if v.Type != nil {
				found.Layout = types.of(v.Type.Type)
			}
			byName[name] = found
		}
	}
	if len(byName) == 0 {
		return nil
	}

	variables := slices.SortedFunc(maps.Values(byName), byOffset)
	data := SectionData(spec, section)
	for i, v := range variables {
		variables[i].Initial = digest(v.bytesIn(data))
	}
	return variables
}

func byOffset(a, b Variable) int {
	return cmp.Or(cmp.Compare(a.Offset, b.Offset), cmp.Compare(a.Name, b.Name))
}

func sectionVariables(value btf.Type, types layouts) (variables []Variable) {
	if section, ok := value.(*btf.Datasec); ok {
		for _, info := range section.Vars {
			if v, ok := info.Type.(*btf.Var); ok {
				variables = append(variables,
					Variable{Name: v.Name, Offset: info.Offset, Size: info.Size, Layout: types.of(v.Type)})
			}
		}
	}
	slices.SortFunc(variables, byOffset)
	return variables
}

// bytesIn returns the variable's bytes in a section's data.
func (v Variable) bytesIn(data []byte) []byte {
	rest := data[min(uint64(v.Offset), uint64(len(data))):]
	return rest[:min(uint64(v.Size), uint64(len(rest)))]
}

// SectionData returns the initial value of a data section, with the values of its variables.
func SectionData(spec *ebpf.CollectionSpec, section string) []byte {
	data := make([]byte, spec.Maps[section].ValueSize)
	for _, kv := range spec.Maps[section].Contents {
		copy(data, encode(kv.Value))
	}

	for _, v := range spec.Variables {
		if v.SectionName == section {
			copy(Variable{Offset: v.Offset, Size: v.Size()}.bytesIn(data), v.Value)
		}
	}
	return data
}

// Observe returns the definition of a map for which none was stored. Without CAP_SYS_ADMIN it lacks the layouts.
func Observe(m *ebpf.Map) Definition {
	types := layouts{}
	key, value := kernelTypes(m)
	if variables := sectionVariables(value, types); len(variables) > 0 {
		return Definition{Variables: variables, Observed: true}
	}
	return Definition{Key: types.of(key), Value: types.of(value), Observed: true}
}

// SameVariables reports whether two sections have the same variables at the same offsets.
func (d Definition) SameVariables(other Definition) bool {
	return slices.EqualFunc(d.Variables, other.Variables, func(a, b Variable) bool {
		return a.Name == b.Name && a.Offset == b.Offset && a.sameType(b)
	})
}

func (v Variable) sameType(other Variable) bool {
	return v.Size == other.Size && !differ(v.Layout, other.Layout)
}

// differ reports whether two properties are both known and different.
func differ(a, b string) bool { return a != "" && b != "" && a != b }

// layouts describes types by everything that determines the meaning of their bytes: the fields' names, offsets, sizes
// and signs. Type names and qualifiers do not count. It caches each type, because another process's BTF may nest types
// so that the work doubles at each level.
type layouts map[btf.Type]string

// kernelOwned marks a layout with a field that user space cannot copy, such as a timer.
const kernelOwned = "!"

// isTimer reports whether a struct holds a callback, and with it the program that has set the callback.
func isTimer(t *btf.Struct) bool {
	return t.Name == "bpf_timer" || t.Name == "bpf_wq" || t.Name == "bpf_task_work"
}

// haveTimers reports whether any type that was described has a timer, at any depth.
func (l layouts) haveTimers() bool {
	for t := range l {
		if s, ok := btf.UnderlyingType(t).(*btf.Struct); ok && isTimer(s) {
			return true
		}
	}
	return false
}

// of returns a type's layout. A long one is truncated and gets a digest, but keeps its kernelOwned mark.
func (l layouts) of(t btf.Type) string {
	const maxLength = 400
	if t == nil {
		return ""
	}
	if known, ok := l[t]; ok {
		return known
	}

	l[t] = "cycle" // ends the recursion if t contains itself
	text := l.describe(btf.UnderlyingType(t))
	if len(text) > maxLength {
		mark := ""
		if strings.Contains(text, kernelOwned) {
			mark = kernelOwned
		}
		text = fmt.Sprintf("%s…%s%s", strings.ToValidUTF8(text[:maxLength/2], ""), digest([]byte(text)), mark)
	}
	l[t] = text
	return text
}

// describe formats a type's layout, such as "{u32 count at 0}". Call it through l.of, which caches and limits the text.
func (l layouts) describe(t btf.Type) string {
	switch t := t.(type) {
	case *btf.Void:
		return ""
	case *btf.Int:
		if t.Encoding == btf.Signed && t.Size > 1 { // the sign of char depends on the compiler's target
			return fmt.Sprint("s", 8*t.Size)
		}
		return fmt.Sprint("u", 8*t.Size)
	case *btf.Enum:
		return fmt.Sprint("u", 8*t.Size)
	case *btf.Float:
		return fmt.Sprint("f", 8*t.Size)
	case *btf.Array:
		return fmt.Sprintf("%s[%d]", l.of(t.Type), t.Nelems)
	case *btf.Pointer:
		if _, tagged := t.Target.(*btf.TypeTag); tagged {
			return "kptr" + kernelOwned
		}
		return "pointer"
	case *btf.Union:
		return l.members(t.Members)
	case *btf.Struct:
		if isTimer(t) || t.Name == "bpf_list_head" || t.Name == "bpf_rb_root" {
			return t.Name + kernelOwned
		}
		return l.members(t.Members)
	}
	return "unknown"
}

func (l layouts) members(members []btf.Member) string {
	fields := make([]string, len(members))
	for i, m := range members {
		fields[i] = fmt.Sprintf("%s %s at %d", l.of(m.Type), m.Name, m.Offset.Bytes())
		if m.BitfieldSize > 0 {
			fields[i] += fmt.Sprintf(".%d:%d", m.Offset%8, m.BitfieldSize)
		}
	}
	return "{" + strings.Join(fields, ", ") + "}"
}

// contents is a digest of entries that does not depend on their order.
type contents uint64

func (c *contents) add(t ebpf.MapType, key, value []byte) {
	if !isArray(t) || !allZero(value) {
		*c += contents(hash(slices.Concat(key, value)))
	}
}

func (c contents) String() string {
	if c == 0 {
		return ""
	}
	return fmt.Sprintf("%x", uint64(c))
}

// encode returns the bytes that the kernel gets for a key or value, or else a text that identifies it.
func encode(value any) []byte {
	if data, err := binary.Append(nil, binary.NativeEndian, value); err == nil {
		return data
	}
	return fmt.Append(nil, value)
}

func hash(data []byte) uint64 {
	sum := sha256.Sum256(data)
	return binary.BigEndian.Uint64(sum[:])
}

func digest(data []byte) string { return fmt.Sprintf("%x", hash(data)) }

func allZero(data []byte) bool {
	return !slices.ContainsFunc(data, func(b byte) bool { return b != 0 })
}

func isArray(t ebpf.MapType) bool { return t == ebpf.Array || t == ebpf.PerCPUArray }

// kernelTypes returns the types with which a map was created, or nil. cilium/ebpf does not report their IDs.
func kernelTypes(m *ebpf.Map) (key, value btf.Type) {
	const keyID, valueID = 68 / 4, 72 / 4 // in struct bpf_map_info
	handle, err := m.Handle()
	if err != nil {
		return nil, nil
	}
	defer func() { _ = handle.Close() }()

	types, err := handle.Spec(nil)
	if err != nil {
		return nil, nil
	}

	info := make([]uint32, valueID+1)
	if bpf.Info(m, info) != nil {
		return nil, nil
	}

	key, _ = types.TypeByID(btf.TypeID(info[keyID]))
	value, _ = types.TypeByID(btf.TypeID(info[valueID]))
	return key, value
}
