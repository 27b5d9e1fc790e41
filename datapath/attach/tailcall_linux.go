package attach

import (
	"fmt"
	"path/filepath"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
)

// arraySite is the site of TailCall.
type arraySite struct {
	array *ebpf.Map
	id    ebpf.MapID
	index uint32
}

func (t TailCall) visit(fn func(site) error) error {
	if !filepath.IsAbs(t.Array) {
		return fmt.Errorf("field Array is %q: set it to the absolute path of a pinned PROG_ARRAY", t.Array)
	}

	array, err := ebpf.LoadPinnedMap(t.Array, nil)
	if err != nil {
		return goneIfMissing(err)
	}
	defer func() { _ = array.Close() }()

	info, err := array.Info()
	if err != nil {
		return err
	}
	id, _ := info.ID()
	return fn(arraySite{array, id, t.Index})
}

func (s arraySite) key() string { return fmt.Sprintf("array-%d-entry%d", s.id, s.index) }

func (s arraySite) entries() ([]entry, error) {
	switch {
	case s.array.Type() != ebpf.ProgramArray:
		return nil, fmt.Errorf("the map has the type %v: set Array to a PROG_ARRAY", s.array.Type())
	case s.index >= s.array.MaxEntries():
		return nil, fmt.Errorf("the array has only %d entries: set a lower Index", s.array.MaxEntries())
	}

	var id ebpf.ProgramID
	if err := s.array.Lookup(s.index, &id); err != nil {
		return nil, except(err, ebpf.ErrKeyNotExist)
	}
	return []entry{{program: id}}, nil
}

func (arraySite) linkOf(entry) (link.Link, error) { return nil, nil }

// attach reads the entry first, because a PROG_ARRAY does not support BPF_NOEXIST.
func (s arraySite) attach(next labeled) (link.Link, error) {
	entries, err := s.entries()
	switch {
	case err != nil:
		return nil, err
	case len(entries) > 0:
		return nil, takenBy(entries[0].program)
	}
	return nil, s.replace(nil, next)
}

func (s arraySite) replace(_ *ebpf.Program, next labeled) error {
	return s.array.Put(s.index, next.Program)
}

func (s arraySite) detach(*ebpf.Program) error {
	return except(s.array.Delete(s.index), ebpf.ErrKeyNotExist)
}
