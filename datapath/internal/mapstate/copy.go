package mapstate

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"

	"github.com/cilium/ebpf"
)

// NewMap creates one map of a collection. Unlike [ebpf.NewMap], it sets the flags and values of data sections.
func NewMap(spec *ebpf.CollectionSpec, key string) (*ebpf.Map, error) {
	m := spec.Maps[key].Copy()
	m.Pinning = ebpf.PinNone
	for _, v := range spec.Variables {
		if v.SectionName == key {
			m.Contents = []ebpf.MapKV{{Key: uint32(0), Value: SectionData(spec, key)}}
			break
		}
	}

	c, err := ebpf.NewCollection(&ebpf.CollectionSpec{
		Maps: map[string]*ebpf.MapSpec{key: m}, Types: spec.Types, ByteOrder: spec.ByteOrder,
	})
	if err != nil {
		return nil, err
	}
	return c.Maps[key], nil
}

// Compatible is [ebpf.MapSpec.Compatible] with the flag that the loader adds to data sections.
func Compatible(spec *ebpf.MapSpec, m *ebpf.Map) error {
	const mmapable = 1 << 10 // BPF_F_MMAPABLE
	loaded := *spec
	if strings.HasPrefix(spec.Name, ".") {
		loaded.Flags |= m.Flags() & mmapable
	}
	return loaded.Compatible(m)
}

// OpenVariables returns the variables whose sections are in a set of loaded maps.
func OpenVariables(loaded map[string]*ebpf.Map,
	variables map[string]*ebpf.VariableSpec,
) (map[string]*ebpf.Variable, error) {
	spec := &ebpf.CollectionSpec{Maps: map[string]*ebpf.MapSpec{}, Variables: map[string]*ebpf.VariableSpec{}}
	sections := map[string]*ebpf.Map{}
	for name, v := range variables {
		if m := loaded[v.SectionName]; m != nil {
			spec.Variables[name] = v
			sections[v.SectionName] = m
			spec.Maps[v.SectionName] = &ebpf.MapSpec{
				Type: m.Type(), KeySize: m.KeySize(), ValueSize: m.ValueSize(), MaxEntries: m.MaxEntries(), Flags: m.Flags(),
			}
		}
	}

	c, err := ebpf.NewCollectionWithOptions(spec, ebpf.CollectionOptions{MapReplacements: sections})
	if err != nil {
		return nil, fmt.Errorf("open variables: %w", err)
	}
	defer c.Close() // the variables keep the sections' memory mapped
	return c.Variables, nil
}

// Each calls fn for the entries of a map that may be in use. An entry may be visited twice, because the kernel starts
// over if the current key is deleted. The value in a map of maps or a PROG_ARRAY is an ID.
func Each(m *ebpf.Map, fn func(key, value []byte) error) error {
	const passes = 16
	var previous any
	for range passes * (uint64(m.MaxEntries()) + 1) {
		key, err := m.NextKeyBytes(previous)
		if key == nil || err != nil {
			return err
		}

		value, err := m.LookupBytes(key)
		if value != nil && err == nil {
			err = fn(key, value)
		}
		if err != nil {
			return err
		}
		previous = key
	}
	return errors.New("its entries change faster than they can be read")
}

// Put writes a value in the form in which [Each] returns it. Writing an ID needs CAP_SYS_ADMIN.
func Put(m *ebpf.Map, key, value []byte) error {
	switch m.Type() {
	case ebpf.PerCPUHash, ebpf.PerCPUArray, ebpf.LRUCPUHash:
		var values [][]byte
		for padded := range slices.Chunk(value, int(m.ValueSize()+7)&^7) {
			values = append(values, padded[:m.ValueSize()])
		}
		return m.Put(key, values)
	case ebpf.ArrayOfMaps, ebpf.HashOfMaps:
		inner, err := ebpf.NewMapFromID(ebpf.MapID(binary.NativeEndian.Uint32(value)))
		if err != nil {
			return fmt.Errorf("open an entry, which needs CAP_SYS_ADMIN: %w", err)
		}
		defer func() { _ = inner.Close() }()
		return m.Put(key, inner)
	}
	return m.Put(key, value)
}

// entryCopier copies a map to one with a different MaxEntries.
type entryCopier struct {
	from, to *ebpf.Map
	copied   map[string]uint64 // hashes of the values, by key
	prefixes map[string]bool   // the keys of to if it is an LPM trie, where a lookup may find a shorter prefix
}

func keysOf(m *ebpf.Map) (map[string]bool, error) {
	keys := map[string]bool{}
	return keys, Each(m, func(key, _ []byte) error {
		keys[string(key)] = true
		return nil
	})
}

// run replays the old map's writes and deletions since the last run. It refuses the map if the entries don't fit.
func (c *entryCopier) run() (err error) {
	if c.to.Type() == ebpf.LPMTrie {
		if c.prefixes, err = keysOf(c.to); err != nil {
			return err
		}
	}

	if err := c.replayDeletions(); err != nil { // first, to make room
		return err
	}

	full := false
	err = Each(c.from, func(key, value []byte) error {
		err := c.copy(key, value)
		if errors.Is(err, syscall.E2BIG) || errors.Is(err, syscall.ENOSPC) {
			full, err = true, nil // go on: a rollback takes the entries that fit
		}
		return err
	})

	// A full LRU map evicts entries instead of returning an error.
	overflowed := len(c.copied) > int(c.to.MaxEntries())
	if err == nil && (full || overflowed) {
		return refuse("it has more entries than the new max_entries of %d", c.to.MaxEntries())
	}
	return err
}

// reverse returns a copier that makes the old map equal to the new one.
func (c *entryCopier) reverse() ([]copier, error) {
	back := &entryCopier{from: c.to, to: c.from, copied: map[string]uint64{}}
	return []copier{back}, back.assumeCopied(back.to)
}

// assumeCopied starts the copier as if it had written the entries of a map.
func (c *entryCopier) assumeCopied(m *ebpf.Map) error {
	return Each(m, func(key, value []byte) error {
		if sum := c.hash(value); sum != 0 {
			c.copied[string(key)] = sum
		}
		return nil
	})
}

func (c *entryCopier) replayDeletions() error {
	if len(c.copied) == 0 {
		return nil
	}

	present, err := keysOf(c.from)
	for key := range c.copied {
		if err == nil && !present[key] {
			err = c.copy([]byte(key), nil)
		}
	}
	return err
}

// copy writes an entry, or deletes it if value is nil, provided that it has changed only in the old map.
func (c *entryCopier) copy(key, value []byte) error {
	last, latest := c.copied[string(key)], c.hash(value)
	if latest == last {
		return nil
	}

	current, err := c.to.LookupBytes(key)
	if c.prefixes != nil && !c.prefixes[string(key)] {
		current = nil
	}
	if err != nil || c.hash(current) != last {
		return err
	}

	if value == nil {
		delete(c.copied, string(key))
		if isArray(c.to.Type()) {
			return nil // the other array is shorter
		}
		return c.to.Delete(key)
	}
	if err := Put(c.to, key, value); err != nil {
		return err
	}
	c.copied[string(key)] = latest
	return nil
}

// hash returns 0 for an absent entry, and for a zeroed array element, which an array has from the start.
func (c *entryCopier) hash(value []byte) uint64 {
	if value == nil || (isArray(c.to.Type()) && allZero(value)) {
		return 0
	}
	return hash(value)
}

// variableCopier copies variables into a new section. A variable that still has its initial value is not copied, so a
// changed initial value takes effect.
type variableCopier struct {
	to    *ebpf.Map
	pairs []variablePair
}

// variablePair is a global variable in the old and the new version.
type variablePair struct {
	section       *ebpf.Map // the old data section
	from, to      Variable
	read, written string // digests of the values at the last copy
}

// reverse returns a copier for each old section, which copies the variables that the new version has changed.
func (c *variableCopier) reverse() (copiers []copier, _ error) {
	bySection := map[*ebpf.Map]*variableCopier{}
	for _, p := range c.pairs {
		if bySection[p.section] == nil {
			bySection[p.section] = &variableCopier{to: p.section}
			copiers = append(copiers, bySection[p.section])
		}

		data, err := p.section.LookupBytes(uint32(0))
		if err != nil {
			return nil, err
		}
		back := bySection[p.section]
		back.pairs = append(back.pairs, variablePair{
			section: c.to, from: p.to, to: p.from, read: p.written, written: digest(p.from.bytesIn(data)),
		})
	}
	return copiers, nil
}

// run copies the variables that have changed in their old section since the last run, but not in the new one.
func (c *variableCopier) run() error {
	// Read each old section once, and the new one too.
	sections := map[*ebpf.Map][]byte{}
	for _, p := range append(slices.Clone(c.pairs), variablePair{section: c.to}) {
		if sections[p.section] == nil {
			data, err := p.section.LookupBytes(uint32(0))
			if err != nil {
				return err
			}
			sections[p.section] = data
		}
	}

	changed := false
	for i := range c.pairs {
		p := &c.pairs[i]
		from, to := p.from.bytesIn(sections[p.section]), p.to.bytesIn(sections[c.to])
		if latest := digest(from); latest != p.read && digest(to) == p.written {
			copy(to, from)
			p.read, p.written = latest, latest
			changed = true
		}
	}

	if !changed {
		return nil
	}
	return c.to.Put(uint32(0), sections[c.to])
}
