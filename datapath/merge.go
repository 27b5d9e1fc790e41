package datapath

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// merger merges objects of one collection into the linker's collection.
type merger struct {
	*linker
	from      *ebpf.CollectionSpec
	prefix    string
	maps      map[string]string // names in the linker's collection, by name in this collection
	programs  map[string]string
	variables map[string]string
	owners    map[string]arrayOwner // of PROG_ARRAYs and of programs in them
}

func (l *linker) merger(c *ebpf.CollectionSpec, prefix string) *merger {
	m, ok := l.merged[c]
	if !ok {
		m = &merger{
			linker: l, from: c, prefix: prefix,
			maps: map[string]string{}, programs: map[string]string{}, variables: map[string]string{},
			owners: map[string]arrayOwner{},
		}
		l.merged[c] = m
	}
	return m
}

// rewriteMapLoads merges the maps that the instructions use, and returns a copy that refers to them by their new names.
// Loads of kernel symbols and of maps that already exist in the kernel do not change.
func (m *merger) rewriteMapLoads(entry *ebpf.ProgramSpec,
	from asm.Instructions, names map[string]string,
) (asm.Instructions, error) {
	to := slices.Clone(from)
	for i := range to {
		ins := &to[i]
		namesMap := ins.IsLoadFromMap() && ins.Reference() != ""
		if namesMap || ins.IsLoadOfFunctionPointer() {
			ins.Metadata.Set(naming.Origin{}, m.prefix)
		}
		if !namesMap {
			continue
		}

		if err := m.mergeMap(entry, ins.Reference(), names); err != nil {
			return nil, err
		}
		*ins = ins.WithReference(names[ins.Reference()])
	}
	return to, nil
}

// mergeMap merges a map and its contents, once, and adds their new names to names.
func (m *merger) mergeMap(entry *ebpf.ProgramSpec, name string, names map[string]string) error {
	if _, ok := names[name]; ok {
		return nil
	}
	spec := m.from.Maps[name]
	if spec == nil {
		return &refusal{
			fmt.Sprintf("uses the map %q, which its collection does not have", name), "add the map to the collection",
		}
	}

	if m.shared[m.from][name] {
		names[name] = name
		return m.shareMap(name, spec)
	}

	if spec.Type == ebpf.ProgramArray {
		if err := m.claimFor(entry, whatArray(name)); err != nil {
			return err
		}
	}

	if _, ok := m.maps[name]; !ok {
		if err := m.addMap(name, spec); err != nil {
			return err
		}
	}
	names[name] = m.maps[name]
	return m.mergeContents(entry, name, spec, names)
}

// shareMap uses the linker's map of the same name in place of a hook's map, if they are compatible. MaxEntries and
// Pinning may differ.
func (m *merger) shareMap(name string, spec *ebpf.MapSpec) error {
	own := m.out.Maps[name]
	const fix = "declare it as the original does, or remove it from SharedMaps"
	switch {
	case own == nil:
		return &refusal{fmt.Sprintf("shares the map %q, which the instrumented collection does not have", name), fix}
	case spec.Type == ebpf.ProgramArray || strings.HasPrefix(name, "."):
		return &refusal{fmt.Sprintf("shares %q, which holds programs or global variables", name), "remove it from SharedMaps"}
	case own.Type != spec.Type || own.KeySize != spec.KeySize || own.ValueSize != spec.ValueSize:
		return &refusal{fmt.Sprintf("shares the map %q, whose type, keys or values differ", name), fix}
	}

	m.maps[name] = name
	return nil
}

// addMap adds a copy of the map to the linker's collection, with its initial contents and its variables.
func (m *merger) addMap(name string, spec *ebpf.MapSpec) error {
	if spec.Pinning != ebpf.PinNone {
		key, shared, err := m.findPinned(name, spec)
		m.maps[name] = key
		if shared != nil && len(spec.Contents) > 0 { // mapDifference has ruled out that both have contents
			shared.Contents = cloneContents(spec)
		}
		if shared != nil || err != nil {
			return err
		}
	} else {
		m.maps[name] = m.freeKey(name)
	}

	merged := spec.Copy()
	merged.Contents = cloneContents(spec)
	if spec.Pinning == ebpf.PinNone && !strings.HasPrefix(spec.Name, ".") {
		merged.Name = m.kernelNameOf(m.maps[name], spec.Name)
	}

	if m.out.Maps == nil {
		m.out.Maps = map[string]*ebpf.MapSpec{}
	}
	m.out.Maps[m.maps[name]] = merged
	m.addVariables(name)
	return nil
}

// cloneContents also copies the bytes, unlike [ebpf.MapSpec.Copy].
func cloneContents(spec *ebpf.MapSpec) []ebpf.MapKV {
	contents := slices.Clone(spec.Contents)
	for i, kv := range contents {
		contents[i] = ebpf.MapKV{Key: cloneBytes(kv.Key), Value: cloneBytes(kv.Value)}
	}
	return contents
}

func cloneBytes(v any) any {
	if b, ok := v.([]byte); ok {
		return bytes.Clone(b)
	}
	return v
}

// addVariables merges the variables of a data section. The loader finds them by the name of the section.
func (m *merger) addVariables(section string) {
	for name, v := range m.from.Variables {
		if v.SectionName != section {
			continue
		}

		merged := v.Copy()
		merged.SectionName = m.maps[section]
		if m.out.Variables == nil {
			m.out.Variables = map[string]*ebpf.VariableSpec{}
		}
		m.variables[name] = unusedName(m.prefix+name, func(key string) bool { return m.out.Variables[key] != nil })
		m.out.Variables[m.variables[name]] = merged
	}
}

// mergeContents merges the maps and programs that a map's initial contents refer to.
func (m *merger) mergeContents(
	entry *ebpf.ProgramSpec, name string, spec *ebpf.MapSpec, names map[string]string,
) error {
	merge, merged := m.mergeMap, m.maps
	if spec.Type == ebpf.ProgramArray {
		merge, merged = m.mergeProgram, m.programs
	} else if spec.Type != ebpf.ArrayOfMaps && spec.Type != ebpf.HashOfMaps {
		return nil
	}

	for i, kv := range spec.Contents {
		object, ok := kv.Value.(string)
		if !ok {
			continue
		}
		if err := merge(entry, object, names); err != nil {
			return err
		}
		m.out.Maps[m.maps[name]].Contents[i].Value = merged[object]
	}
	return nil
}

// findPinned returns the key for a map that is pinned by name, and the existing map with the same name, if any.
// In the kernel these two are one map, so their definitions must be equal.
func (m *merger) findPinned(name string, spec *ebpf.MapSpec) (key string, shared *ebpf.MapSpec, err error) {
	for key, other := range m.out.Maps {
		if other.Pinning == ebpf.PinNone || other.Name != spec.Name {
			continue
		}
		if difference := mapDifference(spec, other); difference != "" {
			return "", nil, &refusal{fmt.Sprintf("its map %q is pinned under the same name as another one, but the %s differs",
				spec.Name, difference),
				"rename one of them"}
		}
		return key, other, nil
	}

	if m.out.Maps[name] == nil {
		return name, nil, nil
	}
	return m.freeKey(name), nil, nil
}

// mapDifference names the first difference that prevents two specifications from being one map.
func mapDifference(a, b *ebpf.MapSpec) string {
	switch {
	case a.Type != b.Type:
		return "type"
	case a.KeySize != b.KeySize:
		return "size of keys"
	case a.ValueSize != b.ValueSize:
		return "size of values"
	case a.MaxEntries != b.MaxEntries:
		return "number of entries"
	case a.Flags != b.Flags:
		return "set of flags"
	case a.MapExtra != b.MapExtra:
		return "map_extra"
	case len(a.Contents) > 0 && len(b.Contents) > 0:
		return "contents"
	case (a.InnerMap == nil) != (b.InnerMap == nil):
		return "inner map"
	case a.InnerMap != nil:
		return mapDifference(a.InnerMap, b.InnerMap)
	}
	return ""
}

// freeKey returns an unused map key in the linker's collection.
func (m *merger) freeKey(name string) string {
	return unusedName(naming.Map(m.prefix, name), func(key string) bool { return m.out.Maps[key] != nil })
}

// kernelNameOf returns the name of a map in the kernel, which has at most 15 characters. It is unique and depends only
// on the map's key, so that the map can be identified after a restart.
func (m *merger) kernelNameOf(key, name string) string {
	if name == "" {
		return ""
	}

	for {
		suffix := "_" + naming.Digest(key)
		named := name[:min(len(name), naming.MaxKernel-len(suffix))] + suffix
		if !m.names[named] {
			m.names[named] = true
			return named
		}
		key += "'"
	}
}

// unusedName returns name or, if that is taken, name with the first numeric suffix that is free.
func unusedName(name string, taken func(string) bool) string {
	for n, try := 2, name; ; n++ {
		if !taken(try) {
			return try
		}
		try = name + "_" + strconv.Itoa(n)
	}
}

// arrayOwner has the properties that must be equal for all programs that use a PROG_ARRAY or are in it
// (kernel/bpf/core.c, bpf_prog_map_compatible).
type arrayOwner struct {
	programType ebpf.ProgramType
	attachType  ebpf.AttachType
	frags       bool
}

func ownerOf(p *ebpf.ProgramSpec) arrayOwner {
	return arrayOwner{p.Type, p.AttachType, handlesFrags(p)}
}

// recordOwners records the types and attach types of the collection's own programs and of the PROG_ARRAYs they use.
// These do not change, so a hook from the same collection cannot use them for another kind of entrypoint.
func (m *merger) recordOwners() {
	for _, name := range slices.Sorted(maps.Keys(m.from.Programs)) {
		p := m.from.Programs[name]
		m.owners[whatProgram(name)] = ownerOf(p)
		if _, ok := typeOf(p); !ok { // an Extension can only be a hook: it uses arrays as its entrypoint does
			continue
		}

		for i := range p.Instructions {
			if !p.Instructions[i].IsLoadFromMap() {
				continue
			}
			name := p.Instructions[i].Reference()
			if array := m.from.Maps[name]; array != nil && array.Type == ebpf.ProgramArray {
				m.owners[whatArray(name)] = ownerOf(p)
			}
		}
	}
}

func whatArray(name string) string   { return fmt.Sprintf("PROG_ARRAY %q", name) }
func whatProgram(name string) string { return fmt.Sprintf("program %q", name) }

// claimFor reserves a PROG_ARRAY, or a program in it, for this kind of entrypoint. It fails if another kind uses it.
func (m *merger) claimFor(entry *ebpf.ProgramSpec, what string) error {
	// See bpf_prog_map_compatible in kernel/bpf/core.c. Linux 6.18 accepts the array, but no device-bound programs in it.
	if entry.Ifindex != 0 {
		return &refusal{fmt.Sprintf("has a %s, and the entrypoint is bound to an interface (Ifindex), "+
			"where kernels allow no tail calls", what),
			"remove the tail calls, or hook an entrypoint that is not bound"}
	}

	owner := ownerOf(entry)
	if other, ok := m.owners[what]; ok && other != owner {
		return &refusal{
			fmt.Sprintf("its %s would be shared by programs of different types or attach types, which the kernel refuses", what),
			"give each of these hooks its own copy of the collection (CollectionSpec.Copy)",
		}
	}
	m.owners[what] = owner
	return nil
}

// mergeProgram merges a program from a PROG_ARRAY. It gets the entrypoint's type and attach type, which must be the
// same throughout the array.
func (m *merger) mergeProgram(entry *ebpf.ProgramSpec, name string, names map[string]string) error {
	if err := m.claimFor(entry, whatProgram(name)); err != nil {
		return err
	}

	if _, ok := m.programs[name]; ok {
		_, err := m.rewriteMapLoads(entry, m.from.Programs[name].Instructions, names) // only to fill in names
		return err
	}

	p := m.from.Programs[name]
	if p == nil {
		return &refusal{
			fmt.Sprintf("tail-calls the program %q, which its collection does not have", name),
			"add the program to the collection",
		}
	}
	if err := m.checkTailCallTarget(entry, p, name); err != nil {
		return err
	}

	m.programs[name] = unusedName(m.prefix+name, func(key string) bool { return m.out.Programs[key] != nil })
	merged := p.Copy()
	merged.Type, merged.AttachType = entry.Type, entry.AttachType
	merged.Ifindex = 0
	merged.AttachTo, merged.AttachTarget = "", nil
	merged.Flags = p.Flags&^flagFrags | entry.Flags&flagFrags
	m.out.Programs[m.programs[name]] = merged

	instructions, err := m.rewriteMapLoads(entry, p.Instructions, names)
	merged.Instructions = instructions
	return err
}

// checkTailCallTarget checks that a program can be tail-called from an entrypoint.
func (m *merger) checkTailCallTarget(entry, p *ebpf.ProgramSpec, name string) error {
	which := fmt.Sprintf("tail-calls the program %q, which ", name)
	if p.Type != entry.Type && p.Type != ebpf.UnspecifiedProgram && p.Type != ebpf.Extension {
		return &refusal{which + fmt.Sprintf("is %s, but the entrypoint is %s", p.Type, entry.Type),
			"use the same program type for both"}
	}

	f, err := inspect(p)
	if err == nil {
		err = m.checkCompatible(entry, p)
	}
	if err == nil && f.gplOnly != "" && !gplCompatible(p.License) {
		err = &refusal{
			fmt.Sprintf("calls %s without a GPL-compatible license", f.gplOnly), "license it under the GPL, or remove the call",
		}
	}

	var r *refusal
	if errors.As(err, &r) {
		return &refusal{which + r.reason, r.fix}
	}
	return err
}

// flagFrags is BPF_F_XDP_HAS_FRAGS.
const flagFrags = 1 << 5

func handlesFrags(p *ebpf.ProgramSpec) bool { return p.Type == ebpf.XDP && p.Flags&flagFrags != 0 }
