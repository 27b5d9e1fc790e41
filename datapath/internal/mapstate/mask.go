package mapstate

import (
	"errors"
	"maps"
	"slices"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// Masks is a map with a mask for each interface.
type Masks struct {
	Map  *ebpf.Map
	Bits []string // see [naming.MaskBits]
}

// CarryMasks returns a handover that translates masks for another set of hooks in [Handover.CatchUp]. It takes
// ownership of both maps.
func CarryMasks(from, to Masks) *Handover {
	c := &maskCopier{from: &maskSide{from, map[uint32]uint64{}}, to: &maskSide{to, map[uint32]uint64{}}}
	return &Handover{old: map[string]Old{"from": {Map: from.Map}, "to": {Map: to.Map}}, copiers: []copier{c}}
}

type maskCopier struct{ from, to *maskSide }

type maskSide struct {
	Masks
	last map[uint32]uint64 // the masks as of the last copy
}

func (c *maskCopier) reverse() ([]copier, error) { return []copier{&maskCopier{c.to, c.from}}, nil }

func (c *maskCopier) run() error {
	source, err := c.from.read()
	if err != nil {
		return err
	}
	target, err := c.to.read()
	if err != nil {
		return err
	}

	// Visit the interfaces of the last copy too, to replay deletions.
	for _, index := range slices.Concat(slices.Collect(maps.Keys(c.from.last)), slices.Collect(maps.Keys(source))) {
		onlySourceChanged := source[index] != c.from.last[index] && target[index] == c.to.last[index]
		if onlySourceChanged {
			mask := translate(source[index], c.from.Bits, c.to.Bits)
			if err := c.to.write(index, mask); err != nil {
				return err
			}
			c.to.last[index] = mask
		}
		c.from.last[index] = source[index]
	}
	return nil
}

// translate returns the mask that selects the same names, and the new hooks of the selected owners. Zero stands for an
// interface without a mask.
func translate(mask uint64, from, to []string) uint64 {
	if mask == 0 {
		return 0
	}

	selects := func(name string) bool {
		bit := slices.Index(from, name)
		return bit >= 0 && mask&(1<<bit) == 0
	}
	var selected uint64
	for bit, name := range to {
		if selects(name) || selects(naming.Owner(name)) {
			selected |= 1 << bit
		}
	}
	return ^selected
}

// read returns the masks in batches, because the array has thousands of unused elements.
func (m Masks) read() (map[uint32]uint64, error) {
	masks := map[uint32]uint64{}
	indexes, values := make([]uint32, m.Map.MaxEntries()), make([]uint64, m.Map.MaxEntries())
	var cursor ebpf.MapBatchCursor
	for {
		n, err := m.Map.BatchLookup(&cursor, indexes, values, nil)
		for i, mask := range values[:n] {
			if mask != 0 {
				masks[indexes[i]] = mask
			}
		}

		if errors.Is(err, ebpf.ErrKeyNotExist) {
			return masks, nil
		}
		if err != nil {
			return nil, err
		}
	}
}

func (m Masks) write(index uint32, mask uint64) error {
	if mask != 0 || isArray(m.Map.Type()) {
		return m.Map.Put(index, mask)
	}
	if err := m.Map.Delete(index); !errors.Is(err, ebpf.ErrKeyNotExist) {
		return err
	}
	return nil
}
