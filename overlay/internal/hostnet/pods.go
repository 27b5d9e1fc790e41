package hostnet

import (
	"net/netip"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/overlay"
)

// A PodIndex finds the Pod CIDR and the node of a destination. The zero value is empty. It is safe for concurrent use.
type PodIndex struct {
	mu      sync.RWMutex
	self    overlay.Peer
	owners  map[netip.Prefix]string // peer names, by Pod CIDR
	lengths map[prefixLength]int    // how many of those CIDRs have each prefix length
}

// A prefixLength is a prefix length in one IP family.
type prefixLength struct {
	is4  bool
	bits int
}

func lengthOf(p netip.Prefix) prefixLength { return prefixLength{p.Addr().Is4(), p.Bits()} }

// Replace sets all nodes.
func (p *PodIndex) Replace(self overlay.Peer, peers []overlay.Peer) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.self = self
	p.owners = make(map[netip.Prefix]string, len(peers)*len(self.PodCIDRs))
	p.lengths = map[prefixLength]int{}
	p.add(peers)
}

// Change removes and adds peers.
func (p *PodIndex) Change(c overlay.Change) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.owners == nil {
		p.owners, p.lengths = map[netip.Prefix]string{}, map[prefixLength]int{}
	}

	for _, peer := range c.Removed {
		for _, cidr := range peer.PodCIDRs {
			if _, known := p.owners[cidr]; known {
				delete(p.owners, cidr)
				Decrement(p.lengths, lengthOf(cidr))
			}
		}
	}

	p.add(c.Added)
}

func (p *PodIndex) add(peers []overlay.Peer) {
	for _, peer := range peers {
		for _, cidr := range peer.PodCIDRs {
			if _, known := p.owners[cidr]; !known && cidr.IsValid() {
				p.owners[cidr] = peer.Name
				p.lengths[lengthOf(cidr)]++
			}
		}
	}
}

// Decrement lowers a count, and deletes it at zero.
func Decrement[K comparable](counts map[K]int, key K) {
	counts[key]--
	if counts[key] <= 0 {
		delete(counts, key)
	}
}

// SetSelf sets the local node.
func (p *PodIndex) SetSelf(self overlay.Peer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.self = self
}

// Self returns the local node, which is zero before the first topology.
func (p *PodIndex) Self() overlay.Peer {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return p.self
}

// Owner returns the name of the node that has this Pod CIDR, which may be the local node, or "".
func (p *PodIndex) Owner(cidr netip.Prefix) string {
	p.mu.RLock()
	defer p.mu.RUnlock()

	if slices.Contains(p.self.PodCIDRs, cidr) {
		return p.self.Name
	}
	return p.owners[cidr]
}

// Remote returns the Pod CIDR of another node that contains a destination or equals it, else the zero prefix.
func (p *PodIndex) Remote(dst netip.Prefix) netip.Prefix {
	p.mu.RLock()
	defer p.mu.RUnlock()

	for l := range p.lengths {
		cidr := netip.PrefixFrom(dst.Addr(), l.bits).Masked()
		if _, known := p.owners[cidr]; known && l.bits <= dst.Bits() {
			return cidr
		}
	}
	return netip.Prefix{}
}

// routedCIDR is like Remote, but only for the IP families in which this node has pods.
func (p *PodIndex) routedCIDR(dst netip.Prefix) netip.Prefix {
	if !TunnelAddress(p.Self(), dst.Addr()).IsValid() {
		return netip.Prefix{}
	}
	return p.Remote(dst)
}

// localCIDR returns this node's Pod CIDR that contains or equals dst, else the zero prefix.
func (p *PodIndex) localCIDR(dst netip.Prefix) netip.Prefix {
	for _, cidr := range p.Self().PodCIDRs {
		if inet.Covers(cidr, dst) {
			return cidr
		}
	}
	return netip.Prefix{}
}

// Affected reports whether a route to dst may divert pod traffic. Host routes to this node's pods don't count, because
// plugins add many.
func (p *PodIndex) Affected(dst netip.Prefix) bool {
	if p.localCIDR(dst).IsValid() {
		return !dst.IsSingleIP()
	}
	return p.routedCIDR(dst).IsValid()
}

// longestPrefix returns the longest prefix length among the peers' Pod CIDRs in the same IP family as like, or 0 if
// none is routed.
func (p *PodIndex) longestPrefix(like netip.Addr) (bits int) {
	p.mu.RLock()
	defer p.mu.RUnlock()

	for l := range p.lengths {
		if l.is4 == like.Is4() && TunnelAddress(p.self, like).IsValid() {
			bits = max(bits, l.bits)
		}
	}
	return bits
}

// lowestIn returns the lowest remote Pod CIDR that overlaps dst and satisfies wanted, else the zero prefix.
func (p *PodIndex) lowestIn(dst netip.Prefix, wanted func(netip.Prefix) bool) (lowest netip.Prefix) {
	around := p.Remote(dst)
	if around.IsValid() && wanted(around) {
		return around
	}
	if around.IsValid() || dst.Bits() >= p.longestPrefix(dst.Addr()) {
		return netip.Prefix{}
	}

	p.mu.RLock()
	defer p.mu.RUnlock()
	for cidr := range p.owners {
		if dst.Overlaps(cidr) && (!lowest.IsValid() || cidr.Addr().Less(lowest.Addr())) && wanted(cidr) {
			lowest = cidr
		}
	}
	return lowest
}
