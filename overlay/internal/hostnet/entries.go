package hostnet

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/overlay"
)

// IP is a [netip.Addr] without a zone. Unlike netip.Addr it does not contain a pointer, so the garbage collector skips
// the tables of peers, which are also half as large.
type IP struct {
	bytes [16]byte
	bits  uint8 // 0: invalid
}

// IPOf converts an address.
func IPOf(a netip.Addr) IP { return IP{a.As16(), uint8(a.BitLen())} }

// Addr is the reverse of [IPOf].
func (i IP) Addr() netip.Addr {
	a, _ := netip.AddrFromSlice(i.bytes[16-i.bits/8:])
	return a
}

func (i IP) String() string { return i.Addr().String() }

// Neighbor maps a tunnel address, its key, to a MAC address.
type Neighbor struct {
	MAC     overlay.MAC
	Dynamic bool // not permanent
}

func (n Neighbor) String() string { return With("at "+n.MAC.String(), n.Dynamic, "dynamic") }

// FDBKey identifies a forwarding entry. The kernel stores one destination per unicast
// MAC address, and several for a group or the all-zero address.
type FDBKey struct {
	MAC   overlay.MAC
	Group IP // the destination, when MAC can have several
}

func (k FDBKey) String() string { return With(k.MAC.String(), k.Group != IP{}, "at "+k.Group.String()) }

// FDBEntry is the destination of frames for a MAC address.
type FDBEntry struct {
	Port, VNI int32 // 0: as the device
	Dst       IP
	Dynamic   bool // learned, or not permanent
}

func (e FDBEntry) String() string {
	s := With("at "+e.Dst.String(), e.Dynamic, "dynamic")
	s = With(s, e.Port != 0, fmt.Sprintf("port %d", e.Port))
	return With(s, e.VNI != 0, fmt.Sprintf("vni %d", e.VNI))
}

// Unicast reports whether a MAC address is neither zero nor multicast.
func Unicast(mac overlay.MAC) bool { return mac != overlay.MAC{} && mac[0]&1 == 0 }

// With adds a word if on is true.
func With(s string, on bool, word string) string {
	if on {
		return s + " " + word
	}
	return s
}
