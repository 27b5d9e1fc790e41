package policy

import (
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// Alike returns the clients that may take an address of this node, because no pod of any node would accept a connection
// from that address that it denies to them. The result has the first and last addresses of sorted ranges. It is nil
// until the source has delivered all kinds of objects.
//
// The node does not know the pods of other nodes, so each ingress rule counts, whichever pods it applies to.
func (e *Enforcer) Alike(node netip.Addr) (ranges [][2]netip.Addr) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if len(e.missing) > 0 {
		return nil
	}
	if _, known := e.unlike[node]; !known {
		e.unlike[node] = nft.Merge(e.index.unlike(node))
	}
	for _, r := range othersThan(slices.Concat(e.unlike[node], e.index.strays()), node) {
		ranges = append(ranges, [2]netip.Addr{r.First, r.Last})
	}
	return ranges
}

// outdateAlike is called for each change of a kind of objects.
func (e *Enforcer) outdateAlike(kind string) {
	if kind == "policies" || kind == "cluster policies" {
		clear(e.unlike)
	}
}

// strays returns the addresses that the pods of this node have outside of its Pod CIDRs. A cluster policy may deny them
// by their labels.
func (x *index) strays() (all []nft.Range) {
	for a := range x.local {
		if !slices.ContainsFunc(x.cidrsOf[x.node], func(c *PodCIDR) bool { return c.Prefix.Contains(a) }) {
			all = append(all, nft.Range{First: a, Last: a})
		}
	}
	return all
}

// unlike returns the clients that may gain by taking the address of a node. Selectors of pods match neither.
func (x *index) unlike(node netip.Addr) (gaining []nft.Range) {
	for _, policies := range x.policies {
		for _, p := range policies {
			if p.Ingress == nil {
				continue
			}
			for _, r := range p.Ingress.Allow {
				gaining = append(gaining, r.unlike(node)...)
			}
		}
	}
	for _, p := range x.clusterPolicies {
		for _, r := range p.Ingress {
			gaining = append(gaining, r.unlike(node)...)
		}
	}
	return gaining
}

// unlike returns the clients that the rule does not allow, if it allows the node.
func (r Rule) unlike(node netip.Addr) []nft.Range {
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
	return othersThan(allowed, node)
}

// unlike returns the clients that the rule may tell from the node. It ignores the action, because a Pass can skip
// a Deny as well as an Accept.
func (r ClusterRule) unlike(node netip.Addr) []nft.Range {
	if r.validate() != nil {
		return nil
	}
	var matched []nft.Range
	for _, peer := range r.Peers {
		if peer.Nodes != nil {
			return othersThan([]nft.Range{{First: node, Last: node}}, node)
		}
		for _, network := range peer.Networks {
			matched = append(matched, nft.RangeOf(network))
		}
	}
	if nft.Covers(nft.Merge(matched), node) {
		return othersThan(matched, node)
	}
	return matched
}

// othersThan returns the addresses in the family of like that are not in the ranges.
func othersThan(holes []nft.Range, like netip.Addr) []nft.Range {
	return without(nft.RangeOf(netip.PrefixFrom(like, 0)), holes)
}

// without returns the parts of a range outside of the holes, which it sorts.
func without(rest nft.Range, holes []nft.Range) (kept []nft.Range) {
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
