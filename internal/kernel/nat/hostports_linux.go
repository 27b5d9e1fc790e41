package nat

import (
	"cmp"
	"encoding/binary"
	"net/netip"
	"slices"
)

// A HostPort is a port of the node that is forwarded to a container.
type HostPort struct {
	Protocol byte // as in an IP header
	Port     uint16
	To       netip.AddrPort
	At       Range // The mapping is for these addresses of the node.
}

// HostPorts returns the mappings of our plugins in the namespace of the calling thread, sorted by port.
func HostPorts() (all []HostPort, err error) {
	p, err := OpenPortMap()
	if err != nil {
		return nil, err
	}
	defer p.Close()

	mappings, err := p.list(isMapping)
	for _, e := range mappings {
		const paddedPort = 4 // follows the container's IP
		addr, _ := netip.AddrFromSlice(e.Data[:len(e.Data)-paddedPort])
		to := netip.AddrPortFrom(addr, binary.BigEndian.Uint16(e.Data[len(e.Data)-paddedPort:]))

		s := serviceOf(e.Key)
		all = append(all, HostPort{s.protocol, s.port, to, nodeIPsOf(e, addr)})
	}

	slices.SortFunc(all, func(a, b HostPort) int {
		return cmp.Or(cmp.Compare(a.Port, b.Port), cmp.Compare(a.Protocol, b.Protocol), a.To.Compare(b.To),
			a.At.First.Compare(b.At.First))
	})
	return slices.Compact(all), err
}

// nodeIPsOf returns the addresses of the node in a mapping to a container's IP. If the key has any, they come right
// before the service.
func nodeIPsOf(mapping element, container netip.Addr) Range {
	end := len(mapping.Key) - serviceSize
	start := end - container.BitLen()/8
	if start < 0 {
		return RangeOf(netip.PrefixFrom(container, 0))
	}

	first, _ := netip.AddrFromSlice(mapping.Key[start:end])
	last, _ := netip.AddrFromSlice(mapping.End[start:end])
	return Range{First: first, Last: last}
}
