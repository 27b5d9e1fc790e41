package filter

import (
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/ruleset"
)

// layOutNAT adds the chains that translate sources. A connection keeps its first translation, so their priorities
// decide which of the host's own rules win.
func (t *table) layOutNAT() {
	before := t.Chain("before_postrouting", nft.NAT(nft.Postrouting, ruleset.PrioritySNAT-1))
	post := t.Chain("postrouting", nft.NAT(nft.Postrouting, ruleset.PrioritySNAT))
	after := t.Chain("after_postrouting", nft.NAT(nft.Postrouting, ruleset.PrioritySNAT+1))
	last := t.Chain("last_postrouting", nft.NAT(nft.Postrouting, ruleset.PriorityMasquerade))

	t.translateOthers(before, post, after)
	if !t.config.keepSources {
		if t.config.authenticated {
			t.reservePort(before, t.config.tunnel.Port)
		}
		t.reservePort(before, t.config.secondPort)
		t.masquerade(last)
	}

	t.OmitEmpty(before, after, last)
	if len(t.config.podCIDRs) == 0 {
		t.OmitEmpty(post)
	}
}

// masquerade adds the rules that translate the source of packets from pods to addresses outside the cluster.
func (t *table) masquerade(post ruleset.Chain) {
	for i, f := range ruleset.Families() {
		for _, to := range t.podLookups(i, f.Dest) {
			post.Rule("keep the source of packets to "+to.comment, f.Only(), to.matches(), nft.Return())
		}
		post.Rule("keep the source of packets to set "+exemptGroup.set(f), inGroup(exemptGroup, f, f.Dest), nft.Return())

		t.followRoutes(post, i)
		for _, of := range t.podLookups(i, f.Source) {
			post.Rule("masquerade the rest", f.Only(), of.matches(), nft.Masquerade())
		}
	}
}

// reservePort keeps masquerading, ours or the host's, from giving a tunnel's port to a pod that sends from that port to
// a node. Connection tracking would then pass that node's tunnel packets to the pod.
func (t *table) reservePort(post ruleset.Chain, port int) {
	own := t.config.address
	if port == 0 || !own.IsValid() {
		return
	}

	family := ruleset.FamilyOf(own)
	f := ruleset.Families()[family]
	fromPort := slices.Concat(nft.Is(nft.Protocol, unix.IPPROTO_UDP), nft.Is(nft.SourcePort, portBytes(port)...))
	toNode := slices.Concat(inGroup(nodeGroup, f, f.Dest), nft.NotIn(exemptGroup.set(f), f.Dest))
	for _, of := range t.podLookups(family, f.Source) {
		post.Rule("keep the port of the tunnel from "+of.comment, fromPort, toNode, of.matches(),
			nft.RandomSNAT(f.Proto, own))
	}
}

// followRoutes adds SNAT rules for the preferred source addresses of a family's routes, which masquerading ignores.
// The family is an index into [ruleset.Families].
func (t *table) followRoutes(post ruleset.Chain, family int) {
	f := ruleset.Families()[family]
	routes := slices.DeleteFunc(slices.Clone(t.config.sources), func(r sourceRoute) bool {
		return ruleset.FamilyOf(r.To.Addr()) != family
	})
	if len(routes) == 0 {
		return
	}

	post.Rule("keep the source of packets that are not of pods", f.Only(), t.outsideOfPods(family, f.Source),
		nft.Return())
	for _, r := range routes {
		to := f.Only()
		if r.To.Bits() > 0 {
			to = append(to, nft.Within(f.Dest, r.To)...)
		}
		post.Rule("use the source of the route to "+r.To.String(),
			to, leavesOn(r.Link), translateSource(f, r.Source))
	}
}

func translateSource(f ruleset.Family, to netip.Addr) nft.Expr {
	if !to.IsValid() {
		return nft.Masquerade()
	}
	return nft.SNAT(f.Proto, to)
}
