package vxlan

import (
	"net/netip"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/overlay"
)

// pods finds the Pod CIDR and the node of a destination. The zero value does not have pods.
// It is safe for concurrent use.
type pods struct {
	mu      sync.RWMutex
	self    overlay.Peer
	owners  map[netip.Prefix]string // the names of the other nodes
	lengths map[bool][]int          // that their Pod CIDRs have or had, by "is IPv4"
}

func (p *pods) replace(self overlay.Peer, peers []overlay.Peer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.self, p.owners, p.lengths = self, make(map[netip.Prefix]string, len(peers)*len(self.PodCIDRs)), map[bool][]int{}
	p.add(peers)
}

func (p *pods) change(c overlay.Change) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, peer := range c.Removed {
		for _, cidr := range peer.PodCIDRs {
			delete(p.owners, cidr)
		}
	}
	p.add(c.Added)
}

func (p *pods) add(peers []overlay.Peer) {
	for _, peer := range peers {
		for _, cidr := range peer.PodCIDRs {
			if _, routed := source(p.self, cidr.Addr()); !routed || !cidr.IsValid() {
				continue
			}
			p.owners[cidr] = peer.Name
			if is4 := cidr.Addr().Is4(); !slices.Contains(p.lengths[is4], cidr.Bits()) {
				p.lengths[is4] = append(p.lengths[is4], cidr.Bits())
			}
		}
	}
}

// own returns the own node, which is zero before the first topology.
func (p *pods) own() overlay.Peer {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return p.self
}

// longest returns the greatest length of the other nodes' Pod CIDRs in a family, 0 without any.
func (p *pods) longest(is4 bool) int {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return slices.Max(append([]int{0}, p.lengths[is4]...))
}

// around returns the Pod CIDR of another node that contains a destination or equals it.
func (p *pods) around(dst netip.Prefix) (cidr netip.Prefix, ok bool) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	for _, bits := range p.lengths[dst.Addr().Is4()] {
		cidr = netip.PrefixFrom(dst.Addr(), bits).Masked()
		if _, ok := p.owners[cidr]; ok && bits <= dst.Bits() {
			return cidr, true
		}
	}
	return netip.Prefix{}, false
}

// contain reports whether a route to dst may redirect packets of pods. Plugins add many routes to single
// pods of this node.
func (p *pods) contain(dst netip.Prefix) bool {
	if p.atHome(dst).IsValid() {
		return !dst.IsSingleIP()
	}
	_, ok := p.around(dst)
	return ok
}

// atHome returns the own Pod CIDR that contains a destination or equals it, else the zero prefix.
func (p *pods) atHome(dst netip.Prefix) netip.Prefix {
	for _, cidr := range p.own().PodCIDRs {
		if cidr.Bits() <= dst.Bits() && cidr.Contains(dst.Addr()) {
			return cidr
		}
	}
	return netip.Prefix{}
}

// owner returns the name of the node with a Pod CIDR.
func (p *pods) owner(cidr netip.Prefix) string {
	p.mu.RLock()
	defer p.mu.RUnlock()
	if slices.Contains(p.self.PodCIDRs, cidr) {
		return p.self.Name
	}
	return p.owners[cidr]
}

// overlapping returns the lowest Pod CIDR that shares addresses with both dst and to, and is not inside a
// prefix of settled.
func (p *pods) overlapping(dst, to netip.Prefix, settled []netip.Prefix) (lowest netip.Prefix, found bool) {
	open := func(cidr netip.Prefix) bool {
		return cidr.Overlaps(to) &&
			!slices.ContainsFunc(settled, func(s netip.Prefix) bool { return s.Bits() <= cidr.Bits() && s.Overlaps(cidr) })
	}
	if cidr, ok := p.around(dst); ok || dst.Bits() >= p.longest(dst.Addr().Is4()) {
		return cidr, ok && open(cidr)
	}
	p.mu.RLock()
	defer p.mu.RUnlock()
	for cidr := range p.owners {
		if dst.Overlaps(cidr) && open(cidr) && (!found || cidr.Addr().Less(lowest.Addr())) {
			lowest, found = cidr, true
		}
	}
	return lowest, found
}
