package policies

import (
	"context"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/policy"
)

// formerCIDRTime is the time for which a range still counts as a Pod CIDR after its node has left the topology.
// The pods of a deleted Node may still run, and the routes to them do not go at the same instant as the rules change.
const formerCIDRTime = 5 * time.Minute

// followPodCIDRs passes the Pod CIDRs of the topology to the enforcer until ctx ends.
func (p *policies) followPodCIDRs(ctx context.Context) error {
	sink := p.enforcer.Sink().PodCIDRs
	for {
		var expiry <-chan time.Time
		if t := p.node.Topology(); isComplete(t) {
			sink.Replace(p.podCIDRs.update(t, time.Now()))
			if len(p.podCIDRs.leftAt) > 0 {
				expiry = time.After(formerCIDRTime)
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-p.topologyChanged:
		case <-expiry:
		}
	}
}

// isComplete reports whether a topology has all nodes that the data path may have. The stored one may lack nodes
// that the rules in the kernel know, and without the own node the backend keeps its routes.
func isComplete(t overlay.Topology) bool {
	isStale := func(p overlay.Problem) bool { return p.Kind == overlay.Stale }
	return t.Self != nil && !slices.ContainsFunc(t.Problems, isStale)
}

// podCIDRs has the current and the former Pod CIDRs.
type podCIDRs struct {
	all    map[netip.Prefix]policy.PodCIDR
	leftAt map[netip.Prefix]time.Time // of the former ones
}

// update returns the Pod CIDRs for a new topology, which must have the own node.
func (c *podCIDRs) update(t overlay.Topology, now time.Time) []policy.PodCIDR {
	all, leftAt := podCIDRsIn(t), map[netip.Prefix]time.Time{}
	var added []netip.Prefix
	for prefix := range all {
		if _, known := c.all[prefix]; !known || !c.leftAt[prefix].IsZero() {
			added = append(added, prefix)
		}
	}
	for prefix, former := range c.all {
		left, hasLeft := c.leftAt[prefix]
		if !hasLeft {
			left = now
		}
		if _, current := all[prefix]; current || now.Sub(left) >= formerCIDRTime {
			continue
		}
		if slices.ContainsFunc(added, prefix.Overlaps) { // a pod of the new node may get the former gateway
			former = policy.PodCIDR{Prefix: prefix}
		}
		all[prefix], leftAt[prefix] = former, left
	}
	c.all, c.leftAt = all, leftAt
	return slices.Collect(maps.Values(all))
}

// podCIDRsIn omits the nodes that the planner has rejected for the whole network, because no node routes to their pods.
// A range that only this host does not use may have pods and other hosts.
func podCIDRsIn(t overlay.Topology) map[netip.Prefix]policy.PodCIDR {
	all := make(map[netip.Prefix]policy.PodCIDR, 2*len(t.Peers))
	for _, p := range t.Problems {
		if prefix, err := netip.ParsePrefix(p.Value); err == nil && p.Kind == overlay.HostOverlap {
			all[prefix] = policy.PodCIDR{Prefix: prefix}
		}
	}
	add := func(node overlay.Peer) {
		for _, prefix := range node.PodCIDRs {
			all[prefix] = podCIDROf(node.Name, prefix, node.Underlay, node.Public)
		}
	}
	add(*t.Self)
	for _, node := range t.Peers {
		add(node)
	}
	return all
}

// podCIDROf reserves the addresses at which a node itself receives packets: its tunnel address, its gateway, the
// broadcast address, and those of its other addresses that lie in the range.
func podCIDROf(node string, prefix netip.Prefix, addresses ...netip.Addr) policy.PodCIDR {
	first := prefix.Masked().Addr()
	reserved := []netip.Addr{first, first.Next()}
	if first.Is4() {
		reserved = append(reserved, inet.Last(prefix))
	}
	for _, a := range addresses {
		if prefix.Contains(a) {
			reserved = append(reserved, a)
		}
	}
	return policy.PodCIDR{Prefix: prefix, Node: node, Reserved: reserved}
}
