package attach

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"syscall"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/mapstate"
)

// table is a map of the previous generation whose entries may be a part of that generation: a PROG_ARRAY, or a map of
// maps with initial contents. If they are, the next generation gets a new map with the changes made at run time.
type table struct {
	from       *ebpf.Map
	stored     storedMap
	disposable bool         // the owner has allowed to lose entries
	copied     tableEntries // from at the last copy
}

// tableEntries has the IDs of programs or maps, by key in hexadecimal.
type tableEntries map[string]uint32

func isTable(m *ebpf.MapSpec) bool {
	return m.Type == ebpf.ProgramArray ||
		(m.Type == ebpf.ArrayOfMaps || m.Type == ebpf.HashOfMaps) && len(m.Contents) > 0
}

func readTable(m *ebpf.Map) (tableEntries, error) {
	all := tableEntries{}
	return all, mapstate.Each(m, func(key, value []byte) error {
		all[hex.EncodeToString(key)] = binary.NativeEndian.Uint32(value)
		return nil
	})
}

// programName returns the name of a program of the generation, or "".
func (m manifest) programName(id uint32) string {
	for name, p := range m.Programs {
		if p.ID == ebpf.ProgramID(id) {
			return name
		}
	}
	return ""
}

// keepTables shares the tables that do not depend on the previous generation, so that the owner's handles stay valid.
func (data *carriedData) keepTables(spec *ebpf.CollectionSpec, next manifest) error {
	for key, t := range data.tables {
		m := spec.Maps[key]
		if t.from.Type() != m.Type {
			if !t.disposable {
				return fmt.Errorf("keep map %q: %w: name it in LoadOptions.Fresh", key, m.Compatible(t.from))
			}
			_ = t.from.Close()
			delete(data.tables, key)
			continue
		}
		present, err := readTable(t.from)
		if err != nil {
			return fmt.Errorf("read map %q: %w", key, err)
		}
		if m.Compatible(t.from) == nil && t.stored.Contents == next.Maps[key].Contents && data.independent(spec, m, present) {
			data.maps[key], data.kept[key], m.Contents = t.from, true, nil // the loader must not write to a map that is in use
		}
	}
	return nil
}

func (data *carriedData) independent(spec *ebpf.CollectionSpec, m *ebpf.MapSpec, present tableEntries) bool {
	if m.Type != ebpf.ProgramArray {
		return !slices.ContainsFunc(m.Contents, func(kv ebpf.MapKV) bool {
			inner, _ := kv.Value.(string)
			return !data.kept[inner]
		})
	}
	for name, old := range data.from.manifest.Programs { // an array serves one type of programs
		if p := spec.Programs[name]; p != nil && (p.Type != old.Type || p.AttachType != old.AttachType) ||
			slices.Contains(slices.Collect(maps.Values(present)), uint32(old.ID)) {
			return false
		}
	}
	return len(m.Contents) == 0
}

// initial returns the entries that a table of a loaded collection has from its definition or from the loader.
func (data *carriedData) initial(key string, loaded *ebpf.Map) (tableEntries, error) {
	if data.kept[key] {
		return data.tables[key].stored.Initial, nil
	}
	return readTable(loaded)
}

// copyTo repeats in a generation's map the changes that the old map has got since its load.
func (t *table) copyTo(g *Generation, key string, old manifest) error {
	if _, loaded := g.manifest.Maps[key]; !loaded || g.carried.kept[key] {
		return nil
	}
	to, err := g.openMap(key)
	if err != nil {
		return err
	}
	defer func() { _ = to.Close() }()
	present, err := readTable(t.from)
	if err != nil {
		return err
	}
	if t.copied == nil {
		t.copied = t.initialEntries(present, g.manifest.Maps[key].Initial, old)
	}
	for _, k := range slices.Concat(slices.Collect(maps.Keys(present)), slices.Collect(maps.Keys(t.copied))) {
		if present[k] == t.copied[k] {
			continue
		}
		if err := g.setEntry(to, k, present[k], old); err != nil && !t.disposable {
			return fmt.Errorf("%w: name it in LoadOptions.Fresh to start with a new map", err)
		}
		t.copied[k] = present[k]
	}
	return nil
}

// initialEntries returns the present entries that the old map had after its load; the new map has its own. The
// manifests of earlier versions do not have them, so there the new map shows which entries belong to the code.
func (t *table) initialEntries(present, next tableEntries, old manifest) tableEntries {
	initial := maps.Clone(present)
	maps.DeleteFunc(initial, func(k string, id uint32) bool {
		switch {
		case t.stored.Definition != nil:
			return t.stored.Initial[k] != id
		case t.from.Type() == ebpf.ProgramArray:
			return len(next) == 0 || old.programName(id) == ""
		}
		return next[k] == 0
	})
	return initial
}

// setEntry replaces a program of the old generation by its successor, which has the present hooks.
func (g *Generation) setEntry(to *ebpf.Map, hexKey string, id uint32, old manifest) error {
	key, _ := hex.DecodeString(hexKey)
	name := old.programName(id)
	_, continued := g.manifest.Programs[name]
	var err error
	switch {
	case id == 0:
		return except(to.Delete(key), ebpf.ErrKeyNotExist, syscall.E2BIG)
	case continued && to.Type() == ebpf.ProgramArray:
		var p *ebpf.Program
		if p, err = g.openProgram(name); err == nil {
			err = errors.Join(to.Put(key, p), p.Close())
		}
	default:
		err = mapstate.Put(to, key, binary.NativeEndian.AppendUint32(nil, id))
	}
	if errors.Is(err, syscall.E2BIG) || errors.Is(err, syscall.EINVAL) {
		return fmt.Errorf("%w: %w", err, ebpf.ErrMapIncompatible)
	}
	return err
}
