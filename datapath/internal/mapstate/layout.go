package mapstate

import (
	"cmp"
	"maps"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
)

// CheckLayout refuses a map whose keys, values or variables the next version would misread.
func CheckLayout(old, next Definition) error {
	switch {
	case differ(old.Key, next.Key):
		return refuse("its keys have changed from %s to %s", old.Key, next.Key)
	case differ(old.Value, next.Value):
		return refuse("its values have changed from %s to %s", old.Value, next.Value)
	}

	for _, v := range next.Variables {
		i := slices.IndexFunc(old.Variables, func(was Variable) bool { return was.Name == v.Name })
		if i >= 0 && (old.Variables[i].Offset != v.Offset || !v.sameType(old.Variables[i])) {
			return refuse("variable %q has another offset or type", v.Name)
		}
	}
	return nil
}

// CheckFields is [CheckLayout] for a map that another program may have created. That program may name its fields
// differently, so only those with equal names are compared. Without CAP_SYS_ADMIN, the map's types are unknown.
func CheckFields(m *ebpf.Map, spec *ebpf.MapSpec) error {
	if spec.Key == nil && spec.Value == nil {
		return nil
	}

	key, value := kernelTypes(m)
	return cmp.Or(compareFields(key, spec.Key), compareFields(value, spec.Value))
}

// field is a member of a struct, or a variable of a data section.
type field struct {
	offset, size btf.Bits
	typ          btf.Type
}

// compareFields works through a queue with a limit, because another process's BTF may nest types without end.
func compareFields(old, next btf.Type) error {
	const maxTypes = 4096
	queue := [][2]btf.Type{{old, next}}
	for i := 0; i < min(len(queue), maxTypes); i++ {
		before, after := fieldsOf(queue[i][0]), fieldsOf(queue[i][1])
		for _, name := range slices.Sorted(maps.Keys(after)) {
			was, is := before[name], after[name]
			if was.typ == nil {
				continue
			}

			if was.offset != is.offset || was.size != is.size {
				return refuse("its field %q has %d bits at bit %d, not %d at %d", name, was.size, was.offset, is.size, is.offset)
			}
			queue = append(queue, [2]btf.Type{was.typ, is.typ})
		}
	}
	return nil
}

// fieldsOf returns the named fields of a type, or of its elements if it is an array.
func fieldsOf(t btf.Type) map[string]field {
	fields := map[string]field{}
	if t == nil {
		return fields
	}

	switch t := btf.UnderlyingType(t).(type) {
	case *btf.Array:
		return fieldsOf(t.Type)
	case *btf.Struct:
		for _, m := range t.Members {
			size, _ := btf.Sizeof(m.Type) // the kernel has accepted the old type, and checks the new one
			fields[m.Name] = field{m.Offset, cmp.Or(m.BitfieldSize, btf.Bits(8*size)), m.Type}
		}
	case *btf.Datasec:
		for _, info := range t.Vars {
			if v, ok := info.Type.(*btf.Var); ok {
				fields[v.Name] = field{btf.Bits(8 * info.Offset), btf.Bits(8 * info.Size), v.Type}
			}
		}
	}

	delete(fields, "")
	return fields
}
