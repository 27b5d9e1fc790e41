package ruleset

import (
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A Family has the values that differ between IPv4 and IPv6.
type Family struct {
	Name         string // ends the names of sets
	Proto        byte
	Source, Dest nft.Field
	Multicast    netip.Prefix
	IPTables     string // the tool
}

// Families returns IPv4 and IPv6, in this order.
func Families() []Family {
	return []Family{
		{"4", unix.NFPROTO_IPV4, nft.Source4, nft.Dest4, netip.MustParsePrefix("224.0.0.0/4"), "iptables"},
		{"6", unix.NFPROTO_IPV6, nft.Source6, nft.Dest6, netip.MustParsePrefix("ff00::/8"), "ip6tables"},
	}
}

// FamilyOf returns the index of an address's family in [Families].
func FamilyOf(a netip.Addr) int {
	if a.Is4() {
		return 0
	}
	return 1
}

// Only restricts a rule to packets of the family.
func (f Family) Only() nft.Expr { return nft.Is(nft.Family, f.Proto) }
