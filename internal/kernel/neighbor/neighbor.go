package neighbor

import (
	"errors"
	"net"
	"net/netip"
)

// Group is the interface group of the ports that a [Table] restricts. Its bytes spell "cnik".
const Group = 0x636e696b

// ErrMACInUse means that the node or another pod has a MAC address.
var ErrMACInUse = errors.New("is in use on the bridge")

// A MAC is an Ethernet address.
type MAC [6]byte

func (m MAC) String() string { return net.HardwareAddr(m[:]).String() }

// LinkLocal returns the IPv6 address that the kernel derives from m; see RFC 4291, appendix A.
func (m MAC) LinkLocal() netip.Addr {
	return netip.AddrFrom16([16]byte{
		0: 0xfe, 1: 0x80, 8: m[0] ^ 2, 9: m[1], 10: m[2], 11: 0xff, 12: 0xfe, 13: m[3], 14: m[4], 15: m[5],
	})
}

// Floats reports whether m belongs to a virtual router, and so must be free to move; see RFC 5798, section 7.3.
func (m MAC) Floats() bool {
	vrrp := [4]byte(m[:4]) == [4]byte{0x00, 0x00, 0x5e, 0x00}
	return vrrp && (m[4] == 1 || m[4] == 2)
}

// A Port is the host end of a pod's link.
type Port struct {
	Name          string
	Index, Bridge int
	MAC           MAC          // of the pod's end
	Addresses     []netip.Addr // the pod's IPs; without any it may claim all, because it gets them elsewhere
}

// TableName returns the name of a network's table, which is in the bridge family.
func TableName(network string) string { return "cnikit_neighbors_" + network }
