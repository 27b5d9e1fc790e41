package hostfirewall

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/overlay"
)

// A Cluster tracks the nodes for the work that happens outside reconcile rounds. It is safe for concurrent use.
type Cluster struct {
	mu       sync.Mutex
	self     *overlay.Peer
	peers    map[string]overlay.Peer // by name
	users    map[netip.Addr]int      // number of peers with an address: nodes behind NAT may share one
	sorted   *sortedPeers            // nil after a large change
	snapshot *Nodes                  // cached result of [Cluster.Nodes]; nil after a change
}

// A path is the way in which pod traffic reaches a peer. These constants index the arrays that are split by path.
const (
	tunnelPath = 0
	directPath = 1
)

// maxAmended is the number of peers in a change above which sorting again is cheaper.
const maxAmended = 64

// Replace sets all nodes.
func (c *Cluster) Replace(self overlay.Peer, peers []overlay.Peer) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.self = &self
	c.sorted, c.snapshot = nil, nil
	c.peers = make(map[string]overlay.Peer, len(peers))
	c.users = make(map[netip.Addr]int, len(peers))
	for _, p := range peers {
		c.peers[p.Name] = p
		c.countUsers(p, 1)
	}
}

// AddressesOf returns the source addresses of a peer's packets; either may be invalid. A peer in our site sends from
// its public address if its host has that, or if it has not learned of the site yet.
func AddressesOf(p overlay.Peer) [2]netip.Addr { return [2]netip.Addr{p.Underlay, p.Public} }

// countUsers adjusts the reference counts of a peer's addresses.
func (c *Cluster) countUsers(p overlay.Peer, by int) {
	for _, a := range AddressesOf(p) {
		c.users[a] += by
		if c.users[a] <= 0 || !a.IsValid() {
			delete(c.users, a)
		}
	}
}

// IsNode reports whether any peer has the address.
func (c *Cluster) IsNode(a netip.Addr) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.users[a] > 0
}

// Change applies an incremental topology change, and invalidates the snapshot.
func (c *Cluster) Change(change overlay.Change) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if len(change.Removed)+len(change.Added) > maxAmended {
		c.sorted = nil
	}

	for _, p := range change.Removed {
		c.unlist(p.Name)
		delete(c.peers, p.Name)
		c.countUsers(p, -1)
	}
	for _, p := range change.Added {
		c.unlist(p.Name)
		if c.sorted != nil {
			c.sorted.edit(p, insertSorted)
		}
		c.peers[p.Name] = p
		c.countUsers(p, 1)
	}

	c.snapshot = nil
}

// unlist removes a peer from the sorted lists.
func (c *Cluster) unlist(name string) {
	if p, known := c.peers[name]; known && c.sorted != nil {
		c.sorted.edit(p, removeSorted)
	}
}

// Nodes returns a snapshot of the cluster, or nil before the first topology. Callers share it until the next change.
func (c *Cluster) Nodes() *Nodes {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.snapshot != nil || c.self == nil {
		return c.snapshot
	}

	if c.sorted == nil {
		c.sorted = sortPeers(*c.self, c.peers)
	}

	c.snapshot = &Nodes{
		Self: *c.self, Tunneled: slices.Clone(c.sorted.tunneled), InSite: slices.Clone(c.sorted.inSite),
		TunnelSamples: c.samples(tunnelPath), DirectSamples: c.samples(directPath),
		podCIDRs: slices.Clone(c.sorted.podCIDRs),
	}
	return c.snapshot
}

// samples returns a few peers of a path, spread evenly over their sorted names.
func (c *Cluster) samples(path int) (some []overlay.Peer) {
	all := c.sorted.names[path]
	count := min(len(all), MaxSamples)
	for i := range count {
		some = append(some, c.peers[all[i*len(all)/count]])
	}
	return some
}

// Peers returns all peers, in no order.
func (c *Cluster) Peers() []overlay.Peer {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Collect(maps.Values(c.peers))
}

// sortedPeers has the lists from which [Nodes] are made. Sorting 5,000 peers would cost more than all other work for
// one changed peer.
type sortedPeers struct {
	underlayBits int         // length of this node's address, which identifies its family
	names        [2][]string // peer names, by path
	tunneled     []netip.Addr
	inSite       []netip.Addr
	podCIDRs     []netip.Prefix
}

func sortPeers(self overlay.Peer, peers map[string]overlay.Peer) *sortedPeers {
	s := &sortedPeers{underlayBits: self.Underlay.BitLen(), podCIDRs: slices.Clone(self.PodCIDRs)}
	for _, p := range peers {
		s.edit(p, appendUnsorted)
	}

	slices.Sort(s.names[tunnelPath])
	slices.Sort(s.names[directPath])
	slices.SortFunc(s.tunneled, netip.Addr.Compare)
	slices.SortFunc(s.inSite, netip.Addr.Compare)
	slices.SortFunc(s.podCIDRs, comparePrefixes)
	return s
}

// edit applies op to each list that the peer belongs in.
func (s *sortedPeers) edit(p overlay.Peer, op listOp) {
	for _, cidr := range p.PodCIDRs {
		s.podCIDRs = editList(s.podCIDRs, cidr, op, comparePrefixes)
	}

	switch {
	case p.Underlay.BitLen() != s.underlayBits || !p.Underlay.IsValid(): // only dials out, or is invalid
	case p.Path == overlay.Direct:
		s.names[directPath] = editList(s.names[directPath], p.Name, op, strings.Compare)
	default:
		s.names[tunnelPath] = editList(s.names[tunnelPath], p.Name, op, strings.Compare)
		s.tunneled = editList(s.tunneled, p.Underlay, op, netip.Addr.Compare)
		if p.Private {
			s.inSite = editList(s.inSite, p.Underlay, op, netip.Addr.Compare)
		}
	}
}

func comparePrefixes(a, b netip.Prefix) int {
	return cmp.Or(a.Addr().Compare(b.Addr()), a.Bits()-b.Bits())
}

// A listOp selects what [editList] does with a value.
type listOp int

const (
	appendUnsorted listOp = iota
	insertSorted
	removeSorted
)

func editList[T any](list []T, value T, op listOp, compare func(T, T) int) []T {
	if op == appendUnsorted {
		return append(list, value)
	}

	at, found := slices.BinarySearchFunc(list, value, compare)
	switch {
	case op == insertSorted:
		return slices.Insert(list, at, value)
	case found:
		return slices.Delete(list, at, at+1)
	}
	return list
}

// PodCIDR returns the Pod CIDR that contains an address.
func (n *Nodes) PodCIDR(addr netip.Addr) (netip.Prefix, bool) {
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

// IsPod reports whether a Pod CIDR contains an address.
func (n *Nodes) IsPod(addr netip.Addr) bool {
	_, ok := n.PodCIDR(addr)
	return ok
}
