package nat

import (
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// family has the values that differ between IPv4 and IPv6.
type family struct {
	name         string // in the names of sets
	proto        byte
	source, dest nft.Field
	multicast    netip.Prefix
	iptables     string // the tool
}

// families returns IPv4 and IPv6, in this order; familyOf returns the index of an address in it.
func families() []family {
	return []family{
		{"4", unix.NFPROTO_IPV4, nft.Source4, nft.Dest4, netip.MustParsePrefix("224.0.0.0/4"), "iptables"},
		{"6", unix.NFPROTO_IPV6, nft.Source6, nft.Dest6, netip.MustParsePrefix("ff00::/8"), "ip6tables"},
	}
}

func familyOf(a netip.Addr) int {
	if a.Is4() {
		return 0
	}
	return 1
}

// only restricts a rule to packets of the family.
func (f family) only() nft.Expr { return nft.Is(nft.Family, f.proto) }

// bounds returns the first and the last address of a prefix.
func bounds(p netip.Prefix) (first, last []byte) {
	r := RangeOf(p)
	return r.First.AsSlice(), r.Last.AsSlice()
}
