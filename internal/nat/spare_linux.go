package nat

import (
	"net/netip"
	"slices"
)

// Spare keeps the source of the packets from an address of an attachment to further subnets of its network. Call it
// after [Masquerade.Add]. The subnets must not overlap each other or the subnet of the address.
func (m *Masquerade) Spare(o Owner, address netip.Addr, subnets ...netip.Prefix) error {
	if len(subnets) == 0 {
		return nil
	}
	elements := m.sources(o, subnets)
	for i := range elements {
		e := &elements[i]
		copy(e.Key, address.AsSlice())
		copy(e.End, address.AsSlice())
		e.probe = nil // an earlier owner of the address may have had other subnets
	}
	m.added = slices.Concat(m.added, elements)
	return m.put(elements)
}
