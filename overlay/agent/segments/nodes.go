package segments

import (
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/overlay"
)

// nodes has the underlay addresses of the nodes.
type nodes struct {
	self      netip.Addr // It is invalid until the local node is known, and then outlasts its absence.
	addresses map[string]netip.Addr
	names     map[netip.Addr]string
	peers     []netip.Addr // All segments that span all nodes share this sorted list, so it is never changed in place.
}

func newNodes() nodes {
	return nodes{addresses: map[string]netip.Addr{}, names: map[netip.Addr]string{}}
}

// change applies a change of the topology, and reports whether an address has changed.
func (n *nodes) change(self *overlay.Peer, c overlay.Change) bool {
	same := func(a, b overlay.Peer) bool { return a.Name == b.Name && a.Underlay == b.Underlay }
	moved := self != nil && self.Underlay != n.self
	if !moved && slices.EqualFunc(c.Removed, c.Added, same) {
		return false
	}
	if moved {
		n.self = self.Underlay
	}

	for _, p := range c.Removed {
		delete(n.addresses, p.Name)
		delete(n.names, p.Underlay)
	}
	for _, p := range c.Added {
		if p.Underlay.IsValid() {
			n.addresses[p.Name] = p.Underlay
			n.names[p.Underlay] = p.Name
		}
	}
	n.peers = slices.SortedFunc(maps.Keys(n.names), netip.Addr.Compare)
	return true
}

// peerSet returns the addresses of the other nodes in a new map.
func (n *nodes) peerSet() map[netip.Addr]struct{} {
	set := make(map[netip.Addr]struct{}, len(n.peers))
	for _, address := range n.peers {
		set[address] = struct{}{}
	}
	return set
}

// floodList returns the sorted addresses of the other nodes that a segment spans.
func (n *nodes) floodList(s Segment) (list []netip.Addr) {
	if s.Nodes == nil {
		return n.peers
	}

	for _, name := range s.Nodes {
		if address, known := n.addresses[name]; known {
			list = append(list, address)
		}
	}
	slices.SortFunc(list, netip.Addr.Compare)
	return slices.Compact(list)
}

// known returns the addresses of a list that belong to other nodes. It may return the list itself.
func (n *nodes) known(list []netip.Addr) []netip.Addr {
	if slices.Equal(list, n.peers) {
		return n.peers
	}
	return slices.DeleteFunc(slices.Clone(list), func(address netip.Addr) bool { return n.names[address] == "" })
}
