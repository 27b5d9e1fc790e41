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

// formerCIDRTime is the time for which a range still counts as a Pod CIDR after its node has left the topology.
// The pods of a deleted Node may still run, and the routes to them do not go at the same instant as the rules change.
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

// isComplete reports whether a topology has all nodes that the data path may have. The stored one may lack nodes
// that the rules in the kernel know, and without the own node the backend keeps its routes.
func isComplete(t overlay.Topology) bool {
	isStale := func(p overlay.Problem) bool { return p.Kind == overlay.Stale }
	return t.Self != nil && !slices.ContainsFunc(t.Problems, isStale)
}

// podCIDRs delivers the current and the former Pod CIDRs. It keeps no copy of them, but compares topologies.
type podCIDRs struct {
	last   *overlay.Topology          // nil before the first delivery
	leftAt map[netip.Prefix]time.Time // of the former ones
}

// deliver passes the changes since the last topology to a sink. The topology must have the own node.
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
		case slices.ContainsFunc(added, prefix.Overlaps): // a pod of the new node may get the former gateway
			changed[prefix] = policy.PodCIDR{Prefix: prefix}
		}
	}
	sink.Set(slices.Collect(maps.Values(changed))...)
	if len(expired) > 0 { // each call compiles the rules
		sink.Delete(expired...)
	}
}

// podCIDRsIn returns the Pod CIDRs of a topology, without those of the peers that are the same in another one.
//
// It omits the nodes that the planner has rejected for the whole network, because no node routes to their pods.
// A range that only this host does not use may have pods and other hosts.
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

// peerOf returns the zero value for a node that is not among the peers.
func peerOf(t overlay.Topology, node string) overlay.Peer {
	i, found := slices.BinarySearchFunc(t.Peers, node, func(p overlay.Peer, name string) int {
		return cmp.Compare(p.Name, name)
	})
	if !found {
		return overlay.Peer{}
	}
	return t.Peers[i]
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
