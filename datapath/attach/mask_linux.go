package attach

import (
	"fmt"
	"slices"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/internal/mapstate"
	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// The maps with an entrypoint's masks are named after its set of hooks. So they are kept like any other map while that
// set stays, and otherwise translated. A mask's spare bits remember the hooks that are gone, in case they return.

// hookIDs returns the sorted hooks of an entrypoint.
func (m manifest) hookIDs(entrypoint string) (ids []string) {
	for _, h := range m.Hooks {
		if h.Entrypoint == entrypoint {
			ids = append(ids, h.Owner+"/"+h.Name)
		}
	}
	slices.Sort(ids)
	return ids
}

// maskKeys returns the keys of the maps with an entrypoint's masks, and whether it has these maps.
func (m manifest) maskKeys(entrypoint string) (keys [2]string, shared bool) {
	low, high, _ := naming.Masks(entrypoint, m.hookIDs(entrypoint))
	_, hasLow := m.Maps[low]
	_, hasHigh := m.Maps[high]
	return [2]string{low, high}, hasLow && hasHigh
}

// maskBits returns the names of the bits in an entrypoint's masks. A stored manifest may not list them.
func (m manifest) maskBits(entrypoint string) []string {
	return naming.MaskBits(m.hookIDs(entrypoint), m.MaskBits[entrypoint])
}

// nameMaskBits sets MaskBits for the shared entrypoints. The predecessor may be nil.
func (m *manifest) nameMaskBits(predecessor *Generation) {
	m.MaskBits = map[string][]string{}
	for entrypoint := range m.Programs {
		if _, shared := m.maskKeys(entrypoint); !shared {
			continue
		}

		var former []string
		if predecessor != nil {
			former = predecessor.manifest.maskBits(entrypoint)
		}
		m.MaskBits[entrypoint] = naming.MaskBits(m.hookIDs(entrypoint), former)
	}
}

// carryMasks makes catchUp translate the masks of the entrypoints whose hooks have changed.
func (data *inheritedData) carryMasks(next manifest, loaded map[string]*ebpf.Map, o LoadOptions) error {
	if data.from == nil {
		return nil
	}

	for entrypoint, bits := range next.MaskBits {
		keys, _ := next.maskKeys(entrypoint)
		oldKeys, wasShared := data.from.manifest.maskKeys(entrypoint)
		if !wasShared || oldKeys == keys {
			continue
		}

		for i, key := range keys {
			if slices.Contains(o.Fresh, key) || o.Collection.MapReplacements[key] != nil {
				continue
			}

			from, err := data.from.openMap(oldKeys[i])
			if err != nil {
				return fmt.Errorf("keep the masks of %q: %w", entrypoint, err)
			}
			to, err := loaded[key].Clone()
			if err != nil {
				_ = from.Close()
				return fmt.Errorf("keep the masks of %q: %w", entrypoint, err)
			}

			old := mapstate.Masks{Map: from, Bits: data.from.manifest.maskBits(entrypoint)}
			data.handovers = append(data.handovers, mapstate.CarryMasks(old, mapstate.Masks{Map: to, Bits: bits}))
		}
	}
	return nil
}
