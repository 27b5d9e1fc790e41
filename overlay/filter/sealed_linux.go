package filter

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// ownAddressesSet exists for each family. The kernel adds the host's addresses that unmasqueraded pods send to.
const (
	ownAddressesSet = "own_addresses"
	maxOwnAddresses = 65535 // with IPVS, the host has the address of each Service
)

// forgedChain gets the packets that have a pod's address but come from another link.
const forgedChain = "forged_pods"

// statusDNAT is the conntrack status bit IPS_DST_NAT.
const statusDNAT = 1 << 5

// excludeForgedPods drops packets that have a pod's address, but come neither from a sealed tunnel nor from that pod's
// link. It runs before DNAT, for the node itself as for its pods, and trusts no link for being unknown.
func (t *table) excludeForgedPods(prerouting, forward ruleset.Chain) {
	check, forged := t.Chain("pod_sources", nft.Hook{}), t.Chain(forgedChain, nft.Hook{})
	if !t.config.sealed {
		t.OmitEmpty(check, forged)
		return
	}

	forged.Rule("pass frames of layer 2 segments",
		ruleset.OfSegment(nft.InGroup), nft.Is(nft.InLinkKind, nft.LinkName("bridge")...), nft.Accept())
	forged.Rule(dropForgedPods, nft.Drop())

	for _, link := range append([]string{"lo"}, t.config.inside...) {
		check.Rule("pass packets from "+link, arrivesOn(link), nft.Accept())
	}
	for _, own := range t.config.podCIDRs {
		t.checkOwnPods(check, own)
	}

	for i := range ruleset.Families() {
		for _, ofPod := range t.podSources(i) {
			prerouting.Rule("check packets of pods", ofPod, nft.Goto(check.Name))
		}
		if t.config.keepSources || t.config.keepsSomeSources {
			t.passUnmasqueraded(check, forward, i)
		}
	}
	check.Rule("refuse the others", nft.Goto(forged.Name))
}

// podSources returns conditions, one of which matches if the source is a pod IP, even of an unknown node.
func (t *table) podSources(family int) (all []nft.Expr) {
	f := ruleset.Families()[family]
	for _, r := range ofFamily(t.config.podRanges, family) {
		all = append(all, slices.Concat(f.Only(), nft.Within(f.Source, r)))
	}
	for _, of := range t.podLookups(family, f.Source) {
		all = append(all, slices.Concat(f.Only(), of.matches()))
	}
	return all
}

// checkOwnPods decides on the packets from one of this node's Pod CIDRs.
func (t *table) checkOwnPods(check ruleset.Chain, own netip.Prefix) {
	f := ruleset.Families()[ruleset.FamilyOf(own.Addr())]
	ofOwnPod := slices.Concat(f.Only(), nft.Within(f.Source, own))

	fromItsLink := fromItsRoute()
	if t.config.noFIB {
		fromItsLink = nft.NotIn(uplinksSet, nft.InLink)
	}

	check.Rule("pass packets of this node's pods", ofOwnPod, fromItsLink, nft.Accept())
	check.Rule("refuse the others", ofOwnPod, nft.Goto(forgedChain))
}

// passUnmasqueraded accepts the packets that remote pods send outside of the tunnel with their own source: those to
// this host, with its host ports and node ports, and to the networks behind it.
func (t *table) passUnmasqueraded(check, forward ruleset.Chain, family int) {
	f := ruleset.Families()[family]
	unmasqueraded := slices.Concat(f.Only(), t.outsideOfPods(family, f.Dest))
	if !t.config.keepSources {
		unmasqueraded = append(unmasqueraded, nft.In(exemptGroup.set(f), f.Dest)...)
	}

	if t.config.hasConntrack && !t.config.noFIB {
		addresses := ownAddressesSet + f.Name
		t.Sets[addresses] = nft.Set{Type: nft.SetType{Timeout: learnedTime, Size: maxOwnAddresses}.Of(f.Dest)}
		check.Rule("record this host's addresses", unmasqueraded, toThisHost(), nft.Remember(addresses, f.Dest))
		t.excludeClusterIPs(forward, family)
	}
	check.Rule("pass packets that are not masqueraded", unmasqueraded, nft.Accept())
}

// excludeClusterIPs drops the unmasqueraded packets that DNAT has led to a pod from an address of another host. A
// pod's own node would have translated a cluster IP, and sent the packet through the tunnel.
func (t *table) excludeClusterIPs(forward ruleset.Chain, family int) {
	f := ruleset.Families()[family]
	ownCIDRs := ofFamily(t.config.podCIDRs, family)

	translated := slices.Concat(nft.Has(nft.Status, statusDNAT), nft.Is(nft.Direction, 0))
	for _, link := range t.config.inside {
		translated = append(translated, nft.IsNot(nft.InLink, nft.LinkName(link)...)...)
	}

	remote := nft.NotIn(ownAddressesSet+f.Name, []nft.Field{nft.OriginalDest4, nft.OriginalDest6}[family])
	for _, own := range ownCIDRs {
		remote = append(remote, outsideOf(f.Source, own)...)
	}

	for _, own := range ownCIDRs {
		for _, ofPod := range t.podSources(family) {
			forward.Rule(dropForgedPods, translated, ofPod, remote, nft.Within(f.Dest, own), nft.Drop())
		}
	}
}

// ofFamily returns the prefixes of a family, which is an index into [ruleset.Families].
func ofFamily(all []netip.Prefix, family int) []netip.Prefix {
	return slices.DeleteFunc(slices.Clone(all), func(p netip.Prefix) bool { return ruleset.FamilyOf(p.Addr()) != family })
}
