package datapath

import (
	"cmp"
	"encoding/binary"
	"fmt"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// linker adds programs of other collections to one collection, with their maps, global variables and targets of tail
// calls. It does not change the other collections.
type linker struct {
	out    *ebpf.CollectionSpec
	merged map[*ebpf.CollectionSpec]*merger
	owners map[*ebpf.CollectionSpec]string          // prefix for each collection's map names
	shared map[*ebpf.CollectionSpec]map[string]bool // maps that are replaced by maps of out
	names  map[string]bool                          // kernel map names in use, truncated as the kernel does

	// kconfig holds the collection that provides each entrypoint's __kconfig variables: out if the original reads them.
	kconfig map[*ebpf.ProgramSpec]*ebpf.CollectionSpec

	// single holds, by entrypoint and map type, the map in use for types that a program can have only one of.
	single map[singleMap]string
}

// singleMap identifies an entrypoint's only map of a type such as Arena; see takeSingle.
type singleMap struct {
	entry   *ebpf.ProgramSpec
	mapType ebpf.MapType
}

// newLinker returns a linker that adds to out, a copy of the collection of. Hooks that are programs of this collection
// share the maps of its entrypoints.
func newLinker(out, of *ebpf.CollectionSpec) *linker {
	l := &linker{
		out: out, merged: map[*ebpf.CollectionSpec]*merger{}, owners: map[*ebpf.CollectionSpec]string{},
		names:   map[string]bool{},
		shared:  map[*ebpf.CollectionSpec]map[string]bool{},
		kconfig: map[*ebpf.ProgramSpec]*ebpf.CollectionSpec{}, single: map[singleMap]string{},
	}
	for _, m := range out.Maps {
		l.names[naming.Kernel(m.Name)] = true
	}

	// The instrumented collection counts as already merged, under its own names.
	self := l.merger(of, "")
	for name := range out.Maps {
		self.maps[name] = name
	}
	for name := range out.Programs {
		self.programs[name] = name
	}
	for name := range out.Variables {
		self.variables[name] = name
	}
	self.recordOwners()
	return l
}

// original returns the fragment of an original. Its functions keep their names, because other programs may
// attach to them.
func (l *linker) original(entry *ebpf.ProgramSpec) (*fragment, error) {
	f, err := newFragment(entry.Instructions, "")
	if err != nil {
		return nil, err
	}
	if f.throws {
		return nil, refuseThrow()
	}

	if f.kconfig {
		l.kconfig[entry] = l.out
	}
	return f, l.takeSingle(entry, f)
}

// assignPrefixes names each collection's maps after its hook, and records its SharedMaps. A name must not depend on
// other hooks: otherwise an agent that keeps maps for the next plan could pass one owner's data to another. If several
// hooks share a collection, the first by name wins.
func (l *linker) assignPrefixes(hooks []Hook) {
	for i := range hooks {
		h := &hooks[i]
		owner := naming.Prefix(h.Entrypoint, h.Owner, h.Name)
		if other, ok := l.owners[h.Collection]; !ok || owner < other {
			l.owners[h.Collection] = owner
		}

		for _, name := range h.SharedMaps {
			if l.shared[h.Collection] == nil {
				l.shared[h.Collection] = map[string]bool{}
			}
			l.shared[h.Collection][name] = true
		}
	}
}

// hook returns the fragment of a collection's program, for an entrypoint. It merges the maps, variables and programs
// that the program uses into the linker's collection, once for each collection, so that hooks with the same collection
// share them. The names of functions begin with prefix, an identifier. hook also returns the new names of the program's
// maps, by their names in its collection.
func (l *linker) hook(entry *ebpf.ProgramSpec,
	c *ebpf.CollectionSpec, program, prefix string,
) (*fragment, map[string]string, error) {
	p := c.Programs[program]
	if p == nil {
		return nil, nil, &refusal{fmt.Sprintf("its collection has no program %q", program),
			"set Program to one of the collection's programs"}
	}
	if err := l.checkCompatible(entry, p); err != nil {
		return nil, nil, err
	}

	m := l.merger(c, cmp.Or(l.owners[c], prefix))
	names := map[string]string{}
	instructions, err := m.rewriteMapLoads(entry, p.Instructions, names)
	if err != nil {
		return nil, nil, err
	}

	f, err := newFragment(instructions, prefix)
	if err != nil {
		return nil, nil, err
	}

	switch {
	case f.throws:
		return nil, nil, refuseThrow()
	case f.gplOnly != "" && !gplCompatible(entry.License):
		return nil, nil, &refusal{fmt.Sprintf("calls the GPL-only %s, but the entrypoint's license is %q",
			f.gplOnly, entry.License),
			"remove the call, or hook a program with a GPL-compatible license"}
	case f.kconfig:
		if err := l.takeKconfig(entry, c); err != nil {
			return nil, nil, err
		}
	}
	if err := l.takeSingle(entry, f); err != nil {
		return nil, nil, err
	}
	return f, names, nil
}

func refuseThrow() error {
	return &refusal{"calls bpf_throw, which ends the whole run unconditionally", "return a verdict instead"}
}

// checkCompatible checks that two programs agree on XDP frags and byte order. It does not compare their types.
func (l *linker) checkCompatible(entry, p *ebpf.ProgramSpec) error {
	switch {
	case handlesFrags(entry) && !handlesFrags(p):
		return &refusal{"does not support XDP frags (BPF_F_XDP_HAS_FRAGS), but the entrypoint does",
			`read packets with bpf_xdp_load_bytes, and put the program in the section "xdp.frags"`}
	case !sameOrder(entry.ByteOrder, p.ByteOrder):
		return &refusal{
			fmt.Sprintf("is %s, but the entrypoint is %s", p.ByteOrder, entry.ByteOrder), "compile it for the same byte order",
		}
	}
	return nil
}

// sameOrder compares byte orders. A nil order matches any.
func sameOrder(a, b binary.ByteOrder) bool {
	return a == nil || b == nil || a.Uint16([]byte{1, 0}) == b.Uint16([]byte{1, 0})
}

// takeKconfig refuses a second collection with __kconfig variables: the ELF loader makes one map for each collection,
// and a program can have only one such map.
func (l *linker) takeKconfig(entry *ebpf.ProgramSpec, c *ebpf.CollectionSpec) error {
	if other, ok := l.kconfig[entry]; ok && other != c {
		return &refusal{"reads the kernel's configuration (__kconfig), as another part of the entrypoint does; " +
			"a program can have only one such map",
			"pass its input in a global variable"}
	}
	l.kconfig[entry] = c
	return nil
}

// takeSingle refuses a second map of a type that a program can use only once (check_map_prog_compatibility in
// kernel/bpf/verifier.c).
func (l *linker) takeSingle(entry *ebpf.ProgramSpec, f *fragment) error {
	for ins := range f.mapLoads() {
		name := ins.Reference()
		m := l.out.Maps[name]
		if m == nil {
			continue
		}
		if m.Type != ebpf.Arena && m.Type != ebpf.CGroupStorage && m.Type != ebpf.PerCPUCGroupStorage {
			continue
		}

		key := singleMap{entry, m.Type}
		if other, ok := l.single[key]; ok && other != name {
			return &refusal{fmt.Sprintf("adds a second map of type %s (%q besides %q), but a program can have only one",
				m.Type, name, other),
				"share one (one *CollectionSpec for several hooks), or use a map of another type"}
		}
		l.single[key] = name
	}
	return nil
}

// variablesOf returns the new names of the variables in some maps of a collection, by their names in that collection.
func (l *linker) variablesOf(c *ebpf.CollectionSpec, mapNames map[string]string) map[string]string {
	names := map[string]string{}
	for name, v := range c.Variables {
		if merged, ok := l.merged[c].variables[name]; ok && mapNames[v.SectionName] != "" {
			names[name] = merged
		}
	}
	return names
}
