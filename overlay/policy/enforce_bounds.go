package policy

import (
	"net/netip"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// bounds has a prefix for each family that contains all IPs that are isolated in one direction. The prefix is invalid
// if there are none.
//
// Each packet passes the chains of both directions, and for one of them its pod is usually on another node. Comparing
// its IP with the prefix shows that for a fraction of the cost of a set lookup. The prefix is part of a rule, which
// changes in the same transaction as the sets.
type bounds struct{ v4, v6 netip.Prefix }

// These are the longest prefixes in [bounds]. They are the default lengths of a node's Pod CIDRs, so the rules usually
// stay the same while pods come and go.
const (
	boundBits4 = 24
	boundBits6 = 64
)

func boundsOf(isolated map[netip.Addr]*chain) (b bounds) {
	for a := range isolated {
		if a.Is4() {
			b.v4 = widen(b.v4, a, boundBits4)
		} else {
			b.v6 = widen(b.v6, a, boundBits6)
		}
	}
	return b
}

// widen returns the longest prefix of up to maxBits that contains both p, which may be invalid, and the address.
func widen(p netip.Prefix, a netip.Addr, maxBits int) netip.Prefix {
	if !p.IsValid() {
		return netip.PrefixFrom(a, maxBits).Masked()
	}

	for p.Bits() > 0 && !p.Contains(a) {
		p = netip.PrefixFrom(p.Addr(), p.Bits()-1).Masked()
	}
	return p
}

// acceptOutside returns the rules that accept a packet of these families if its pod's IP is outside of the bounds.
func (w packetPath) acceptOutside(b bounds, of ...family) (rules []nft.Rule) {
	for _, f := range of {
		p := b.v4
		if f.bits == 128 {
			p = b.v6
		}

		pod, _ := w.ends(f)
		switch {
		case !p.IsValid():
			rules = append(rules, rule("no pod is isolated", nft.Accept(), f.only))
		case p.Bits() > 0:
			outside := nft.IsNot(pod.Prefix(p.Bits()), p.Addr().AsSlice()...)
			rules = append(rules, rule("no pod is isolated outside of this prefix", nft.Accept(), f.only, outside))
		}
	}
	return rules
}
