package neighbor

import (
	"encoding/binary"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// These are types of ICMP and ICMPv6.
const (
	redirect4 = 5

	routerSolicitation    = 133
	routerAdvertisement   = 134
	neighborSolicitation  = 135
	neighborAdvertisement = 136
	redirect6             = 137
)

// These are the sets besides those of [claims].
const (
	portSet    = "ports"   // the restricted ports
	refusedSet = "refused" // the kernel adds the ports whose claims it drops
)

// These are the limits of refusedSet.
const (
	refusedTime = 10 * time.Minute
	maxRefused  = 4096
)

// A claim is a field by which a packet tells its receivers that an address is at the sender.
type claim struct {
	name    string // of its chain
	bits    int    // of the address
	address nft.Field
	only    nft.Expr // what nft(8) needs to print the field
}

// claims returns all kinds. The two of IPv6 cannot share their sets, because nft(8) gives their fields different types.
func claims() (arp, solicitation, advertisement claim) {
	return claim{"senders", 32, nft.ARPSender, nft.Is(nft.EtherType, 0x08, 0x06)},
		claim{"solicitations", 128, nft.Source6, nft.Is(nft.EtherType, 0x86, 0xdd)},
		claim{"advertisements", 128, nft.Target6, nil}
}

func allClaims() []claim {
	arp, solicitation, advertisement := claims()
	return []claim{arp, solicitation, advertisement}
}

// ownSet has each port with each address of its pod.
func (c claim) ownSet() string { return c.name + "_own" }

// takenSet has the addresses of the gateway and of all pods.
func (c claim) takenSet() string { return c.name + "_taken" }

// layOut declares the sets and chains. The rules match the packet inside a VLAN tag too, because receivers ignore a tag
// with the ID 0.
//
// The rules must equal those of release ab251a6772, whose agent rewrites any others, and fails at our sets.
func (t *Table) layOut(ranges []netip.Prefix) {
	t.Needs = "the family bridge of nf_tables, and the modules nft_meta_bridge and nft_counter"
	t.Sets[portSet] = nft.Set{Type: nft.SetType{}.Of(nft.InLink)}
	t.Sets[nft.SignatureSet] = nft.Signatures()
	t.Sets[refusedSet] = nft.Set{Type: nft.SetType{Timeout: refusedTime, Size: maxRefused}.Of(nft.InLink)}

	// These are separate rules, because a rule stops early if the set is full.
	refused := t.Chain("refuse", nft.Hook{})
	refused.Rule("record the port", nft.Remember(refusedSet, nft.InLink))
	refused.Rule("refused", nft.Drop())
	refuse := nft.Goto(refused.Name)

	for _, c := range allClaims() {
		t.checkClaim(c, ranges, refuse)
	}
	arp, solicitation, advertisement := claims()

	// Receivers accept neighbor discovery only with a hop limit of 255.
	icmp6 := func(kind byte) nft.Expr {
		return slices.Concat(nft.Is(nft.Protocol, unix.IPPROTO_ICMPV6), nft.Is(nft.ICMPType, kind))
	}
	discovery := t.Chain("discovery", nft.Hook{})
	discovery.Rule("neighbor advertisements", icmp6(neighborAdvertisement), nft.Goto(advertisement.name))
	discovery.Rule("neighbor solicitations", icmp6(neighborSolicitation), nft.Goto(solicitation.name))
	discovery.Rule("router solicitations", icmp6(routerSolicitation), nft.Goto(solicitation.name))
	discovery.Rule("router advertisements", icmp6(routerAdvertisement), refuse)
	discovery.Rule("redirects", icmp6(redirect6), nft.Drop())
	discovery.Rule("other ICMPv6", nft.Is(nft.Protocol, unix.IPPROTO_ICMPV6), nft.Accept())
	discovery.Rule("other protocols", nft.IsNot(nft.Protocol, unix.IPPROTO_ICMPV6), nft.Accept())
	discovery.Rule("fragments that hide their protocol", refuse) // br_netfilter would reassemble them

	// What a rule sees behind two VLAN tags depends on the kernel, but receivers may ignore both.
	pods := t.Chain("pods", nft.Hook{})
	tags := [][]byte{{0x81, 0x00}, {0x88, 0xa8}}
	for _, outer := range tags {
		for _, inner := range tags {
			pods.Rule("two VLAN tags", nft.Is(nft.FrameType, outer...), nft.Is(nft.TaggedType, inner...), refuse)
		}
	}
	pods.Rule("ARP", arp.only, nft.Goto(arp.name))
	pods.Rule("neighbor discovery", solicitation.only, nft.Is(nft.HopLimit, 255), nft.Goto(discovery.Name))
	pods.Rule("redirects", nft.Is(nft.EtherType, 0x08, 0x00),
		nft.Is(nft.Protocol, unix.IPPROTO_ICMP), nft.Is(nft.ICMPType, redirect4), nft.Drop())

	// The anti-spoofing rules of policies go first, so that they can name a pod.
	all := t.Chain("prerouting", nft.Filter(nft.Prerouting, ruleset.PriorityRaw+1))
	all.Rule("TCP to UDP, which is most traffic",
		nft.Between(nft.Protocol, []byte{unix.IPPROTO_TCP}, []byte{unix.IPPROTO_UDP}), nft.Accept())
	all.Rule("ports of pods", nft.Is(nft.InGroup, binary.NativeEndian.AppendUint32(nil, Group)...),
		nft.In(portSet, nft.InLink), nft.Goto(pods.Name))
}

// checkClaim declares the chain and the sets for a kind of claim. The chain ends with a refusal, because no condition
// matches a fragment that ends before the address.
func (t *Table) checkClaim(c claim, ranges []netip.Prefix, refuse nft.Expr) {
	t.Sets[c.ownSet()] = nft.Set{Type: nft.SetType{}.Of(nft.InLink, c.address)}
	t.Sets[c.takenSet()] = nft.Set{Type: nft.SetType{}.Of(c.address)}

	chain := t.Chain(c.name, nft.Hook{})
	chain.Rule("own addresses", c.only, nft.In(c.ownSet(), nft.InLink, c.address), nft.Accept())
	for _, prefix := range ranges {
		if r := nft.RangeOf(prefix); prefix.Addr().BitLen() == c.bits {
			chain.Rule("present and future pods", c.only, nft.Between(c.address, r.First.AsSlice(), r.Last.AsSlice()), refuse)
		}
	}
	chain.Rule("floating addresses", c.only, nft.NotIn(c.takenSet(), c.address), nft.Accept())
	chain.Rule("addresses of others", refuse)
}
