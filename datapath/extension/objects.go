package extension

import (
	"fmt"
	"io"
	"maps"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/internal/bpf"
)

// objectIDs identifies the programs and maps of a generation, by their names in its collection. The held pins keep
// these objects alive, so the host closes the collection instead of having two descriptors for each.
type objectIDs struct {
	generation *attach.Generation
	programs   map[string]ebpf.ProgramID
	maps       map[string]ebpf.MapID
}

// activeIDs returns the IDs of the active generation, which must exist.
func (a *attachment) activeIDs() objectIDs {
	g := a.active()
	if a.ids.generation == g {
		return a.ids
	}

	a.ids = objectIDs{generation: g, programs: map[string]ebpf.ProgramID{}, maps: map[string]ebpf.MapID{}}
	for name, p := range g.Collection.Programs {
		a.ids.programs[name] = bpf.ProgramID(p)
	}
	for name, m := range g.Collection.Maps {
		a.ids.maps[name] = bpf.MapID(m)
	}
	return a.ids
}

// closeCollection releases the descriptors of the active generation. Call it only while the held pins cover it.
func (a *attachment) closeCollection() {
	if a.active() != nil {
		a.activeIDs().generation.Collection.Close()
	}
}

// openCollection returns new handles of the generation's programs and maps, and its variables.
func (ids objectIDs) openCollection() (*ebpf.Collection, error) {
	programs, err := openAll(ids.programs, ebpf.NewProgramFromID)
	if err != nil {
		return nil, err
	}

	opened, err := openAll(ids.maps, ebpf.NewMapFromID)
	if err != nil {
		closeAll(programs)
		return nil, err
	}

	// A variable is mapped into memory, and needs no descriptor.
	variables := maps.Clone(ids.generation.Collection.Variables)
	return &ebpf.Collection{Programs: programs, Maps: opened, Variables: variables}, nil
}

func openAll[ID any, T io.Closer](ids map[string]ID, open func(ID) (T, error)) (map[string]T, error) {
	all := map[string]T{}
	for name, id := range ids {
		one, err := open(id)
		if err != nil {
			closeAll(all)
			return nil, fmt.Errorf("open %q: %w", name, err)
		}
		all[name] = one
	}
	return all, nil
}

// withBinding calls fn with the generation's bindingMap, unless it has none.
func (ids objectIDs) withBinding(fn func(*ebpf.Map) error) error {
	id, ok := ids.maps[bindingMap]
	if !ok {
		return nil
	}

	m, err := ebpf.NewMapFromID(id)
	if err != nil {
		return fmt.Errorf("open %q: %w", bindingMap, err)
	}
	defer func() { _ = m.Close() }()
	return fn(m)
}
