package attach

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"syscall"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/mapstate"
)

// refMap is a map of the previous generation whose values are references to programs or maps: a PROG_ARRAY, a map of
// maps with initial contents, or a DEVMAP or CPUMAP that runs the generation's programs. If it refers to anything that
// is being replaced, the next generation gets a new map, and the changes made at run time are replayed into that.
type refMap struct {
	from       *ebpf.Map
	stored     storedMap
	disposable bool       // the caller accepts losing entries
	copied     refEntries // the old map's entries as of the last copy
}

// refEntries holds program or map IDs by hex-encoded key. For a DEVMAP or CPUMAP, the upper 32 bits are the ifindex
// or the queue size.
type refEntries map[string]uint64

// isRefMap reports whether a map's definition alone makes it a refMap. For a DEVMAP or CPUMAP, see redirectsToOwn.
func isRefMap(m *ebpf.MapSpec) bool {
	mapOfMaps := m.Type == ebpf.ArrayOfMaps || m.Type == ebpf.HashOfMaps
	return m.Type == ebpf.ProgramArray || (mapOfMaps && len(m.Contents) > 0)
}

func readRefs(m *ebpf.Map) (refEntries, error) {
	all := refEntries{}
	return all, mapstate.Each(m, func(key, value []byte) error {
		entry := uint64(binary.NativeEndian.Uint32(value))
		if isRedirect(m) { // the value is an ifindex or queue size, followed by a program ID
			entry = entry<<32 | uint64(binary.NativeEndian.Uint32(value[4:]))
		}
		all[hex.EncodeToString(key)] = entry
		return nil
	})
}

// isRedirect reports whether a map holds XDP_REDIRECT targets that can each have a program, which takes 8-byte values.
func isRedirect(m *ebpf.Map) bool {
	return (m.Type() == ebpf.DevMap || m.Type() == ebpf.DevMapHash || m.Type() == ebpf.CPUMap) && m.ValueSize() == 8
}

// redirectsToOwn reports whether a DEVMAP or CPUMAP runs programs of the generation. It refuses the map if their
// successors cannot take their places.
func (g *Generation) redirectsToOwn(key string, old mapstate.Old) (bool, error) {
	refuse := func(reason string) error {
		return fmt.Errorf("keep map %q: it runs programs of the previous generation %s: %w: add it to LoadOptions.Fresh, "+
			"and fill the new map", key, reason, ebpf.ErrMapIncompatible)
	}

	own, err := g.runsOwn(old.Map, old.Inner)
	if !own || err != nil {
		return false, err
	}

	if old.Inner != "" {
		return false, refuse("in an inner map")
	}
	for _, r := range g.records { // the kernel resolves an ifindex in the caller's network namespace
		if _, isXDP := r.point.(XDP); isXDP && !inCallersNamespace(r.point) && old.Map.Type() != ebpf.CPUMap {
			return false, refuse("at interfaces that may be in another network namespace")
		}
	}
	return true, nil
}

// runsOwn reports whether a DEVMAP or CPUMAP runs one of the generation's programs. For a map of maps, it checks the
// inner maps that were added at run time. inner is as in [mapstate.Definition].
func (g *Generation) runsOwn(m *ebpf.Map, inner string) (bool, error) {
	nested := strings.HasPrefix(inner, "DevMap") || strings.HasPrefix(inner, "CPUMap")
	if !nested && !isRedirect(m) {
		return false, nil
	}

	present, err := readRefs(m)
	for _, entry := range present {
		own := !nested && g.manifest.programName(uint32(entry)) != ""
		if nested && g.manifest.mapKey(ebpf.MapID(entry)) == "" {
			m, err = ebpf.NewMapFromID(ebpf.MapID(entry))
			if err != nil {
				return false, fmt.Errorf("open an inner map, which needs CAP_SYS_ADMIN: %w", err)
			}
			own, err = g.runsOwn(m, "")
			_ = m.Close()
		}
		if own || err != nil {
			return own, err
		}
	}
	return false, err
}

// mapKey returns the key of a map of the generation, or "".
func (m manifest) mapKey(id ebpf.MapID) string {
	for key, stored := range m.Maps {
		if id != 0 && stored.ID == id {
			return key
		}
	}
	return ""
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

// keepRefMaps shares the refMaps that don't depend on the previous generation, so that the owner's handles stay valid.
func (data *inheritedData) keepRefMaps(spec *ebpf.CollectionSpec, next manifest) error {
	for key, t := range data.refMaps {
		m := spec.Maps[key]
		if t.from.Type() != m.Type {
			if !t.disposable {
				return fmt.Errorf("keep map %q: %w: add it to LoadOptions.Fresh", key, m.Compatible(t.from))
			}
			_ = t.from.Close()
			delete(data.refMaps, key)
			continue
		}

		present, err := readRefs(t.from)
		if err != nil {
			return fmt.Errorf("read map %q: %w", key, err)
		}

		same := m.Compatible(t.from) == nil && t.stored.Contents == next.Maps[key].Contents
		if same && !isRedirect(t.from) && data.canShareRefMap(spec, m, present) {
			data.maps[key] = t.from
			data.kept[key] = true
			m.Contents = nil // the loader must not write to a map that is in use
		}
	}
	return nil
}

// canShareRefMap reports whether both generations can use the same map, because nothing in it belongs to only one.
func (data *inheritedData) canShareRefMap(spec *ebpf.CollectionSpec, m *ebpf.MapSpec, present refEntries) bool {
	if m.Type != ebpf.ProgramArray {
		return !slices.ContainsFunc(m.Contents, func(kv ebpf.MapKV) bool {
			inner, _ := kv.Value.(string)
			return !data.kept[inner]
		})
	}

	for name, old := range data.from.manifest.Programs {
		if p := spec.Programs[name]; p != nil && (p.Type != old.Type || p.AttachType != old.AttachType) {
			return false // a PROG_ARRAY serves only one program type
		}
		if slices.Contains(slices.Collect(maps.Values(present)), uint64(old.ID)) {
			return false
		}
	}
	return len(m.Contents) == 0
}

// entriesAtLoad returns the entries that a loaded refMap got from its definition or from the loader.
func (data *inheritedData) entriesAtLoad(key string, loaded *ebpf.Map) (refEntries, error) {
	if data.kept[key] {
		return data.refMaps[key].stored.Initial, nil
	}
	if isRedirect(loaded) { // manifests of format 1 store no initial entries for it
		return nil, nil
	}
	return readRefs(loaded)
}

// copyTo replays, in a generation's map, the changes made to the old map since it was loaded.
func (t *refMap) copyTo(g *Generation, key string, old manifest) error {
	if _, loaded := g.manifest.Maps[key]; !loaded || g.inherited.kept[key] {
		return nil
	}

	to, err := g.openMap(key)
	if err != nil {
		return err
	}
	defer func() { _ = to.Close() }()

	present, err := readRefs(t.from)
	if err != nil {
		return err
	}
	if t.copied == nil {
		t.copied = t.initialEntries(present, g.manifest.Maps[key].Initial, old)
	}

	// Visit the keys of the last copy too, to replay deletions.
	keys := slices.Concat(slices.Collect(maps.Keys(present)), slices.Collect(maps.Keys(t.copied)))
	for _, k := range keys {
		if present[k] == t.copied[k] {
			continue
		}
		if err := g.setEntry(to, k, present[k], old); err != nil && !t.disposable {
			return fmt.Errorf("%w: add it to LoadOptions.Fresh to start with a new map", err)
		}
		t.copied[k] = present[k]
	}
	return nil
}

// spareWrites keeps copyTo from overwriting the entries that were written to the new map since its load.
func (t *refMap) spareWrites(to *ebpf.Map, loaded storedMap, old manifest) error {
	present, err := readRefs(t.from)
	if err != nil {
		return err
	}
	written, err := readRefs(to)
	if err != nil {
		return err
	}

	t.copied = t.initialEntries(present, loaded.Initial, old)
	for k, entry := range written {
		if entry != loaded.Initial[k] {
			t.copied[k] = present[k]
		}
	}
	return nil
}

// initialEntries returns the old map's entries that date from its load; the new map has its own. If the stored
// manifest does not record them, they are inferred from the new map.
func (t *refMap) initialEntries(present, next refEntries, old manifest) refEntries {
	initial := maps.Clone(present)
	maps.DeleteFunc(initial, func(k string, id uint64) bool {
		switch {
		case t.stored.Definition != nil, isRedirect(t.from):
			return t.stored.Initial[k] != id
		case t.from.Type() == ebpf.ProgramArray:
			return len(next) == 0 || old.programName(uint32(id)) == ""
		}
		return next[k] == 0
	})
	return initial
}

// setEntry writes an entry to the new map, or deletes it if it is zero. A program of the old generation is replaced by
// its successor, which has the current hooks.
func (g *Generation) setEntry(to *ebpf.Map, hexKey string, entry uint64, old manifest) error {
	key, _ := hex.DecodeString(hexKey)
	var err error
	switch {
	case entry == 0:
		return except(to.Delete(key), ebpf.ErrKeyNotExist, syscall.E2BIG)
	case to.Type() == ebpf.ArrayOfMaps || to.Type() == ebpf.HashOfMaps:
		err = mapstate.Put(to, key, binary.NativeEndian.AppendUint32(nil, uint32(entry)))
	case uint32(entry) == 0: // a redirect target without a program
		err = to.Put(key, [2]uint32{uint32(entry >> 32)})
	default:
		var p *ebpf.Program
		p, err = g.successor(uint32(entry), old)
		if err != nil {
			return err
		}
		defer func() { _ = p.Close() }()
		var value any = p
		if isRedirect(to) {
			value = [2]uint32{uint32(entry >> 32), uint32(p.FD())}
		}
		err = to.Put(key, value)
	}

	if errors.Is(err, syscall.E2BIG) || errors.Is(err, syscall.EINVAL) {
		return fmt.Errorf("%w: %w", err, ebpf.ErrMapIncompatible)
	}
	return err
}

// successor opens the new version of a program of the old generation. For a foreign program, it opens that program.
func (g *Generation) successor(id uint32, old manifest) (*ebpf.Program, error) {
	name := old.programName(id)
	if _, continued := g.manifest.Programs[name]; continued {
		return g.openProgram(name)
	}
	if name != "" {
		return nil, fmt.Errorf("an entry would keep running %q, which the new collection lacks: %w",
			name, ebpf.ErrMapIncompatible)
	}

	p, err := ebpf.NewProgramFromID(ebpf.ProgramID(id))
	if err != nil {
		return nil, fmt.Errorf("open an entry, which needs CAP_SYS_ADMIN: %w", err)
	}
	return p, nil
}
