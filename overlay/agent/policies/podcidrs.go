package policies

import (
	"cmp"
	"context"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/policy"
)

// formerCIDRTime is how long a range still counts as a Pod CIDR after its node has left the topology. A deleted Node's
// pods may still be running, and the routes to them are not removed at the same instant as the rules change.
const formerCIDRTime = 5 * time.Minute

// followPodCIDRs passes the Pod CIDRs of the topology to the enforcer until ctx ends.
func (p *policies) followPodCIDRs(ctx context.Context) error {
	sink := p.enforcer.Sink().PodCIDRs
	for {
		var expiry <-chan time.Time
		if t := p.node.Topology(); isComplete(t) {
			p.podCIDRs.deliver(sink, t, time.Now())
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

// isComplete reports whether a topology has every node that the datapath may have. A stored topology may lack nodes
// that the kernel's rules know, and while the local node is missing, the backend keeps its old routes.
func isComplete(t overlay.Topology) bool {
	isStale := func(p overlay.Problem) bool { return p.Kind == overlay.Stale }
	return t.Self != nil && !slices.ContainsFunc(t.Problems, isStale)
}

// podCIDRs delivers the current and the recently removed Pod CIDRs. It compares topologies instead of keeping a copy.
type podCIDRs struct {
	last   *overlay.Topology          // nil before the first delivery
	leftAt map[netip.Prefix]time.Time // when each former Pod CIDR left the topology
}

// deliver passes the changes since the last topology to a sink. t.Self must not be nil.
func (c *podCIDRs) deliver(sink policy.Objects[policy.PodCIDR], t overlay.Topology, now time.Time) {
	last := c.last
	c.last = &t
	if last == nil {
		c.leftAt = map[netip.Prefix]time.Time{}
		sink.Replace(slices.Collect(maps.Values(podCIDRsIn(t, overlay.Topology{}))))
		return
	}

	before, changed := podCIDRsIn(*last, t), podCIDRsIn(t, *last)
	for prefix := range before {
		c.leftAt[prefix] = now
	}
	var added []netip.Prefix
	for prefix := range changed {
		delete(c.leftAt, prefix) // it has stayed, or is back
		if _, known := before[prefix]; !known {
			added = append(added, prefix)
		}
	}

	var expired []policy.PodCIDR
	for prefix, left := range c.leftAt {
		switch {
		case now.Sub(left) >= formerCIDRTime:
			delete(c.leftAt, prefix)
			expired = append(expired, policy.PodCIDR{Prefix: prefix})
		case slices.ContainsFunc(added, prefix.Overlaps):
			// Drop the reserved addresses: a pod on the new node may get the former gateway's IP.
			changed[prefix] = policy.PodCIDR{Prefix: prefix}
		}
	}

	sink.Set(slices.Collect(maps.Values(changed))...)
	if len(expired) > 0 { // each call compiles the rules
		sink.Delete(expired...)
	}
}

// podCIDRsIn returns the Pod CIDRs of t, skipping the peers that are unchanged in other.
//
// It omits the nodes that the planner has rejected network-wide, because no node routes to their pods. A range that
// only this host rejects is included without a node, because it may hold both pods and other hosts.
func podCIDRsIn(t, other overlay.Topology) map[netip.Prefix]policy.PodCIDR {
	all := map[netip.Prefix]policy.PodCIDR{}
	for _, p := range t.Problems {
		prefix, err := netip.ParsePrefix(p.Value)
		inUse := slices.Contains(peerOf(t, p.Node).PodCIDRs, prefix)
		if err == nil && p.Kind == overlay.HostOverlap && !inUse {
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
		if !node.Equal(peerOf(other, node.Name)) {
			add(node)
		}
	}
	return all
}

// peerOf returns the named peer, or the zero value.
func peerOf(t overlay.Topology, node string) overlay.Peer {
	i, found := slices.BinarySearchFunc(t.Peers, node, func(p overlay.Peer, name string) int {
		return cmp.Compare(p.Name, name)
	})
	if !found {
		return overlay.Peer{}
	}
	return t.Peers[i]
}

// podCIDROf returns a node's Pod CIDR with the node's own addresses reserved: its tunnel address, its gateway, the
// broadcast address, and any of the given addresses that lie in the range.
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
