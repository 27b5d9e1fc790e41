package mapstate

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
)

// Merge returns a handover for maps that were loaded before their data was found. [Handover.CatchUp] copies each source
// to the loaded map with its key, except for what has been written to that map. A map that cannot be copied is refused,
// unless its source has no data or its owner has filled it. All maps belong to the caller, and have the definitions
// of the collection.
func Merge(spec *ebpf.CollectionSpec, sources, loaded map[string]*ebpf.Map) (*Handover, error) {
	h := &Handover{}
	for key, from := range sources {
		c, err := newMerger(spec, key, from, loaded[key])
		if err != nil {
			return nil, fmt.Errorf("keep map %q: %w", key, err)
		}
		if c != nil {
			h.copiers = append(h.copiers, c)
		}
	}
	return h, nil
}

// newMerger returns nil if there is nothing to copy.
func newMerger(spec *ebpf.CollectionSpec, key string, from, to *ebpf.Map) (copier, error) {
	d := Define(spec, key)
	if len(d.Variables) > 0 {
		return newSectionMerger(d, from, to)
	}

	if !canCopy(to.Type(), d) {
		if Untouched(from, d) || Written(to, d) {
			return nil, nil
		}
		return nil, refuse("the entries of this %v cannot be copied", to.Type())
	}

	c := &entryCopier{from: from, to: to, copied: map[string]uint64{}}
	if len(spec.Maps[key].Contents) == 0 {
		return c, nil
	}

	initial, err := NewMap(spec, key)
	if err != nil {
		return nil, err
	}
	defer func() { _ = initial.Close() }()
	return c, c.assumeCopied(initial)
}

func newSectionMerger(d Definition, from, to *ebpf.Map) (copier, error) {
	c := &variableCopier{to: to}
	for _, v := range d.Variables {
		if strings.Contains(v.Layout, kernelOwned) {
			return nil, refuse("variable %q cannot be copied", v.Name)
		}
		c.pairs = append(c.pairs, variablePair{section: from, from: v, to: v, read: v.Initial, written: v.Initial})
	}
	return c, nil
}

// Untouched reports whether a map has its initial entries. It is false for a data section, and for a map that user
// space cannot read.
func Untouched(m *ebpf.Map, d Definition) bool {
	sum, err := contentsOf(m)
	return err == nil && len(d.Variables) == 0 && sum == d.Contents
}

// Written reports whether a map has other entries than its initial ones. It is false wherever these are unknown.
func Written(m *ebpf.Map, d Definition) bool {
	sum, err := contentsOf(m)
	return err == nil && len(d.Variables) == 0 && sum != d.Contents
}

// Transient reports whether the maps of a type only carry events or packets to the process that has them open.
func Transient(t ebpf.MapType) bool {
	return slices.Contains([]ebpf.MapType{ebpf.RingBuf, ebpf.UserRingbuf, ebpf.PerfEventArray, ebpf.XSKMap}, t)
}
