package policy

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// Alike returns the client IPs that are safe to SNAT to the given IP of this node: no pod in the cluster accepts a
// connection from that IP that it would deny to these clients. The result is a sorted list of ranges, each with its
// first and last address. It is nil until the source has delivered all kinds of objects.
//
// The node does not know the pods on other nodes, so every ingress rule counts, whichever pods it applies to.
func (e *Enforcer) Alike(node netip.Addr) (ranges [][2]netip.Addr) {
	e.mu.Lock()
	defer e.mu.Unlock()

	if len(e.missing) > 0 {
		return nil
	}

	if _, known := e.unsafeToSNAT[node]; !known {
		e.unsafeToSNAT[node] = nft.Merge(e.index.unsafeToSNAT(node))
	}

	unsafeIPs := slices.Concat(e.unsafeToSNAT[node], e.index.podIPsOutsideCIDRs())
	for _, r := range complementOf(unsafeIPs, node) {
		ranges = append(ranges, [2]netip.Addr{r.First, r.Last})
	}
	return ranges
}

// invalidateAlike clears the cache of Alike if it depends on the kind of objects that has changed.
func (e *Enforcer) invalidateAlike(kind string) {
	if kind == "policies" || kind == "cluster policies" {
		clear(e.unsafeToSNAT)
	}
}

// podIPsOutsideCIDRs returns the local pod IPs that are outside this node's Pod CIDRs. They are unsafe to SNAT, because
// a cluster policy may deny these pods by their labels.
func (x *index) podIPsOutsideCIDRs() (all []nft.Range) {
	for a := range x.local {
		if !slices.ContainsFunc(x.cidrsOf[x.node], func(c *PodCIDR) bool { return c.Prefix.Contains(a) }) {
			all = append(all, nft.Range{First: a, Last: a})
		}
	}
	return all
}

// unsafeToSNAT returns the client IPs that could bypass an ingress rule if we SNATed them to the node's IP.
// It ignores pod selectors, which match neither these clients nor the node.
func (x *index) unsafeToSNAT(node netip.Addr) (clients []nft.Range) {
	for _, policies := range x.policies {
		for _, p := range policies {
			if p.Ingress == nil {
				continue
			}
			for _, r := range p.Ingress.Allow {
				clients = append(clients, r.unsafeToSNAT(node)...)
			}
		}
	}

	for _, p := range x.clusterPolicies {
		for _, r := range p.Ingress {
			clients = append(clients, r.unsafeToSNAT(node)...)
		}
	}

	return clients
}

// unsafeToSNAT returns the client IPs that the rule does not allow, or nil if no ipBlock of the rule allows the node.
func (r Rule) unsafeToSNAT(node netip.Addr) []nft.Range {
	if r.validate() != nil {
		return nil
	}

	var allowed []nft.Range
	for _, peer := range r.Peers {
		if peer.Block != nil {
			allowed = append(allowed, peer.Block.spans()...)
		}
	}

	if !nft.Covers(nft.Merge(allowed), node) {
		return nil
	}
	return complementOf(allowed, node)
}

// unsafeToSNAT returns the client IPs that the rule may treat differently from the node's IP. It ignores the action,
// because a Pass can skip a Deny as well as an Accept.
func (r ClusterRule) unsafeToSNAT(node netip.Addr) []nft.Range {
	if r.validate() != nil {
		return nil
	}
	return peersUnsafeToSNAT(r.Peers, node)
}

// peersUnsafeToSNAT returns the IPs that the peers may tell apart from the node's IP: those that they do not match if
// they match the node, and otherwise those that they match.
func peersUnsafeToSNAT(peers []ClusterPeer, node netip.Addr) []nft.Range {
	var matched []nft.Range
	for _, peer := range peers {
		switch {
		case peer.Namespaces != nil: // pods are neither these clients nor the node
		case len(peer.Networks) > 0:
			for _, network := range peer.Networks {
				matched = append(matched, nft.RangeOf(network))
			}
		default: // nodes, or a kind of peer that we don't know, may match the node and no client
			return complementOf([]nft.Range{{First: node, Last: node}}, node)
		}
	}

	if nft.Covers(nft.Merge(matched), node) {
		return complementOf(matched, node)
	}
	return matched
}

// complementOf returns all addresses outside the holes that have the same IP family as like.
func complementOf(holes []nft.Range, like netip.Addr) []nft.Range {
	return subtractRanges(nft.RangeOf(netip.PrefixFrom(like, 0)), holes)
}

// subtractRanges returns the parts of a range that are outside the holes. It sorts holes in place.
func subtractRanges(rest nft.Range, holes []nft.Range) (kept []nft.Range) {
	for _, hole := range nft.Merge(holes) {
		if !hole.Overlaps(rest) {
			continue
		}
		if rest.First.Less(hole.First) {
			kept = append(kept, nft.Range{First: rest.First, Last: hole.First.Prev()})
		}
		if !hole.Last.Less(rest.Last) {
			return kept
		}
		rest.First = hole.Last.Next()
	}
	return append(kept, rest)
}
