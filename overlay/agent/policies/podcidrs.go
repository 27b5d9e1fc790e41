package policies

import (
	"cmp"
	"context"
	"net/netip"
	"slices"
	"sync"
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
		if edits := p.podCIDRs.takeEdits(); edits != nil {
			p.podCIDRs.deliver(sink, edits, time.Now())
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

// podCIDRs turns topology changes into the current and the recently removed Pod CIDRs. Its work for a change does not
// grow with the cluster.
//
// It omits the nodes that the planner has rejected network-wide, because no node routes to their pods. A range that
// only this host rejects is included without a node, because it may hold both pods and other hosts.
type podCIDRs struct {
	mu      sync.Mutex
	summary overlay.Topology
	routed  map[netip.Prefix]bool     // the ranges of this node and its peers
	pending map[netip.Prefix]cidrEdit // since the last delivery

	// leftAt has the time at which each former Pod CIDR left the topology. It is nil before the first delivery.
	leftAt map[netip.Prefix]time.Time
}

// A cidrEdit is the net change of one range.
type cidrEdit struct {
	existed bool
	current *policy.PodCIDR // nil if it has left
}

func newPodCIDRs() *podCIDRs {
	return &podCIDRs{routed: map[netip.Prefix]bool{}, pending: map[netip.Prefix]cidrEdit{}}
}

// record notes a change. summary is the topology after it, and needs no peers.
func (c *podCIDRs) record(change overlay.Change, summary overlay.Topology) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, prefix := range c.rejected() {
		c.edit(prefix, nil)
	}
	for _, cidr := range podCIDRsIn(c.summary.Self, change.Removed) {
		delete(c.routed, cidr.Prefix)
		c.edit(cidr.Prefix, nil)
	}

	c.summary = summary
	for _, cidr := range podCIDRsIn(summary.Self, change.Added) {
		c.routed[cidr.Prefix] = true
		c.edit(cidr.Prefix, &cidr)
	}
	for _, prefix := range c.rejected() {
		c.edit(prefix, &policy.PodCIDR{Prefix: prefix})
	}
}

func (c *podCIDRs) edit(prefix netip.Prefix, current *policy.PodCIDR) {
	e, edited := c.pending[prefix]
	if !edited {
		e.existed = current == nil // a changed range is removed before it is added
	}
	e.current = current
	c.pending[prefix] = e
}

// rejected returns the ranges that only this host rejects.
func (c *podCIDRs) rejected() (found []netip.Prefix) {
	for _, p := range c.summary.Problems {
		prefix, err := netip.ParsePrefix(p.Value)
		if err == nil && p.Kind == overlay.HostOverlap && !c.routed[prefix] {
			found = append(found, prefix)
		}
	}
	return found
}

// takeEdits returns the pending edits and forgets them. It returns nil while the topology is incomplete.
func (c *podCIDRs) takeEdits() map[netip.Prefix]cidrEdit {
	c.mu.Lock()
	defer c.mu.Unlock()

	if !isComplete(c.summary) {
		return nil
	}
	edits := c.pending
	c.pending = map[netip.Prefix]cidrEdit{}
	return edits
}

// deliver passes edits to a sink, and deletes the former Pod CIDRs that have expired.
func (c *podCIDRs) deliver(sink policy.Objects[policy.PodCIDR], edits map[netip.Prefix]cidrEdit, now time.Time) {
	first := c.leftAt == nil
	if first {
		c.leftAt = map[netip.Prefix]time.Time{}
	}

	var changed []policy.PodCIDR
	var added []netip.Prefix
	for prefix, e := range edits {
		if e.current == nil {
			if e.existed {
				c.leftAt[prefix] = now
			}
			continue
		}

		changed = append(changed, *e.current)
		if !e.existed {
			added = append(added, prefix)
			delete(c.leftAt, prefix)
		}
	}
	if first {
		sink.Replace(changed)
		return
	}

	var expired []policy.PodCIDR
	for prefix, left := range c.leftAt {
		switch {
		case now.Sub(left) >= formerCIDRTime:
			delete(c.leftAt, prefix)
			expired = append(expired, policy.PodCIDR{Prefix: prefix})
		case slices.ContainsFunc(added, prefix.Overlaps):
			// Drop the reserved addresses: a pod on the new node may get the former gateway's IP.
			changed = append(changed, policy.PodCIDR{Prefix: prefix})
		}
	}

	sink.Set(changed...)
	if len(expired) > 0 { // each call compiles the rules
		sink.Delete(expired...)
	}
}

// deliverTopology passes all Pod CIDRs of a topology to a sink, even if it is incomplete.
func deliverTopology(sink policy.Objects[policy.PodCIDR], t overlay.Topology) {
	c := newPodCIDRs()
	c.record(overlay.Change{Added: t.Peers}, t)
	c.deliver(sink, c.pending, time.Now())
}

// podCIDRsIn returns the Pod CIDRs of some nodes. self may be nil.
func podCIDRsIn(self *overlay.Peer, peers []overlay.Peer) (all []policy.PodCIDR) {
	add := func(node overlay.Peer) {
		for _, prefix := range node.PodCIDRs {
			all = append(all, podCIDROf(node.Name, prefix, node.Underlay, node.Public))
		}
	}

	if self != nil {
		add(*self)
	}
	for _, peer := range peers {
		add(peer)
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
