package filter

import (
	"maps"
	"net/netip"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/overlay"
)

// cluster has the nodes, for the work outside of rounds.
type cluster struct {
	mu    sync.Mutex
	self  *overlay.Peer
	peers map[string]overlay.Peer // by name
	users map[netip.Addr]int      // number of peers with an address: nodes behind NAT may share one
	last  *nodes                  // nil after a change
}

// nodes is a state of the cluster. It never changes.
type nodes struct {
	self     overlay.Peer
	tunneled []netip.Addr   // the addresses of the peers behind the tunnel, sorted
	podCIDRs []netip.Prefix // of all nodes, sorted
	samples  [2][]overlay.Peer
}

// mostSamples limits the peers of each path that stand for all.
const mostSamples = 8

func (c *cluster) replace(self overlay.Peer, peers []overlay.Peer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.self, c.peers, c.last = &self, make(map[string]overlay.Peer, len(peers)), nil
	c.users = make(map[netip.Addr]int, len(peers))
	for _, p := range peers {
		c.peers[p.Name] = p
		c.count(p, 1)
	}
}

// addressesOf returns the sources of a peer's packets, which may be invalid. A peer of the own site sends from its
// public address if its host has that, or if it has not learned of the site yet.
func addressesOf(p overlay.Peer) [2]netip.Addr { return [2]netip.Addr{p.Underlay, p.Public} }

func (c *cluster) count(p overlay.Peer, by int) {
	for _, a := range addressesOf(p) {
		c.users[a] += by
		if c.users[a] <= 0 || !a.IsValid() {
			delete(c.users, a)
		}
	}
}

// isNode reports whether a peer has an address.
func (c *cluster) isNode(a netip.Addr) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.users[a] > 0
}

func (c *cluster) change(change overlay.Change) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range change.Removed {
		delete(c.peers, p.Name)
		c.count(p, -1)
	}
	for _, p := range change.Added {
		c.peers[p.Name] = p
		c.count(p, 1)
	}
	c.last = nil
}

// nodes returns the current state, or nil before the first topology.
func (c *cluster) nodes() *nodes {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.last != nil || c.self == nil {
		return c.last
	}
	n := &nodes{self: *c.self, podCIDRs: slices.Clone(c.self.PodCIDRs)}
	var names [2][]string // of peers behind the tunnel, and of direct ones
	for _, name := range slices.Sorted(maps.Keys(c.peers)) {
		p := c.peers[name]
		n.podCIDRs = append(n.podCIDRs, p.PodCIDRs...)
		switch {
		case p.Underlay.BitLen() != n.self.Underlay.BitLen() || !p.Underlay.IsValid(): // only dials out, or is invalid
		case p.Path == overlay.Direct:
			names[1] = append(names[1], name)
		default:
			names[0], n.tunneled = append(names[0], name), append(n.tunneled, p.Underlay)
		}
	}
	for path, all := range names {
		count := min(len(all), mostSamples)
		for i := range count {
			n.samples[path] = append(n.samples[path], c.peers[all[i*len(all)/count]])
		}
	}
	slices.SortFunc(n.tunneled, netip.Addr.Compare)
	slices.SortFunc(n.podCIDRs, func(a, b netip.Prefix) int { return a.Addr().Compare(b.Addr()) })
	c.last = n
	return n
}

// podCIDR returns the Pod CIDR that contains an address.
func (n *nodes) podCIDR(addr netip.Addr) (netip.Prefix, bool) {
	at, found := slices.BinarySearchFunc(n.podCIDRs, addr, func(p netip.Prefix, a netip.Addr) int {
		return p.Addr().Compare(a)
	})
	if !found {
		at--
	}
	if at < 0 || !n.podCIDRs[at].Contains(addr) {
		return netip.Prefix{}, false
	}
	return n.podCIDRs[at], true
}

func (n *nodes) isPod(addr netip.Addr) bool {
	_, ok := n.podCIDR(addr)
	return ok
}
