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
		all = append(all, HostPort{s.protocol, s.port, to})
	}

	slices.SortFunc(all, func(a, b HostPort) int {
		return cmp.Or(cmp.Compare(a.Port, b.Port), cmp.Compare(a.Protocol, b.Protocol), a.To.Compare(b.To))
	})
	return slices.Compact(all), err
}
