package nat

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"net/netip"
)

// ErrInUse means that a table has elements of attachments.
var ErrInUse = errors.New("attachments have something in it")

// ErrOtherMAC means that a port is restricted to another MAC address.
var ErrOtherMAC = errors.New("the port admits another address")

// Owner is the attachment to which elements belong.
type Owner struct{ Network, ContainerID, IfName string }

// These are the maximum lengths of the parts of a comment. nft(8) accepts 128 bytes.
const (
	maxNetwork     = 46
	maxContainerID = 64
)

// comment returns the comment on the elements of the owner.
func (o Owner) comment() string {
	return ofNetwork(o.Network) + short(o.ContainerID, maxContainerID) + ":" + o.IfName
}

// ofNetwork returns the beginning of the comments of a network. Names cannot contain a
// colon.
func ofNetwork(name string) string { return short(name, maxNetwork) + ":" }

// short returns a name, or a digest if the name is too long.
func short(name string, most int) string {
	if len(name) <= most {
		return name
	}
	digest := sha256.Sum256([]byte(name))
	return hex.EncodeToString(digest[:16])
}

// Target is an address of a container to which ports of the node lead.
type Target struct {
	Addr  netip.Addr
	Ports []PortMapping

	// Masquerade has the clients whose source address is replaced by an address of the node, because the container's
	// answers would otherwise bypass the node: neighbours of the container, and the node itself at 127.0.0.1.
	Masquerade []Range
}

// PortMapping forwards packets from a port of the node to a port of the container.
type PortMapping struct {
	Protocol byte // as in an IP header
	Port, To uint16
	From     []Range // source addresses of the packets
	At       []Range // addresses of the node to which they are sent
}

// Range is a range of addresses of one family, both ends included.
type Range struct{ First, Last netip.Addr }

// RangeOf returns the addresses of a prefix.
func RangeOf(p netip.Prefix) Range {
	last := p.Addr().AsSlice()
	for bit := p.Bits(); bit < 8*len(last); bit++ {
		last[bit/8] |= 0x80 >> (bit % 8)
	}
	end, _ := netip.AddrFromSlice(last)
	return Range{p.Masked().Addr(), end}
}

func (r Range) contains(a netip.Addr) bool { return r.First.Compare(a) <= 0 && a.Compare(r.Last) <= 0 }

// all reports whether the range has all addresses of its family.
func (r Range) all() bool { return r.First.IsUnspecified() && !r.Last.Next().IsValid() }
