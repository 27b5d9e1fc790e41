package overlay

import (
	"maps"
	"net/netip"
	"slices"
	"sync"
)

// current is the topology of a tracker in a form that is cheap to change. Its lock is never held during a callback.
type current struct {
	inUse map[netip.Prefix]bool // Pod CIDRs of Self and the peers; guarded by the tracker

	mu       sync.Mutex
	known    bool
	summary  Topology // without Peers
	peers    map[string]*Peer
	sorted   []Peer               // the same; nil: not sorted since the last change
	problems map[string][]Problem // of the summary, by node
}

func newCurrent() *current {
	return &current{inUse: map[netip.Prefix]bool{}, peers: map[string]*Peer{}, problems: map[string][]Problem{}}
}

// get returns the topology, with or without its peers.
func (c *current) get(withPeers bool) (Topology, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	t := c.summary
	if !withPeers {
		return t, c.known
	}

	if c.sorted == nil && len(c.peers) > 0 {
		c.sorted = make([]Peer, 0, len(c.peers))
		for _, name := range slices.Sorted(maps.Keys(c.peers)) {
			c.sorted = append(c.sorted, *c.peers[name])
		}
	}
	t.Peers = c.sorted
	return t, c.known
}

// A difference says which parts of a topology have changed.
type difference struct {
	Change
	self, problems bool
}

func (d difference) empty() bool { return !d.self && !d.problems && len(d.Removed)+len(d.Added) == 0 }

// apply merges the planner's results, which include the local node, and returns what changed.
func (c *current) apply(results []result, own string) (d difference) {
	c.mu.Lock()
	defer c.mu.Unlock()

	self := c.summary.Self
	for _, r := range results {
		if r.name == own {
			c.summary.Self = r.peer
			r.peer = nil // a node isn't its own peer
		}
		c.setPeer(r, &d.Change)
	}

	d.self = !c.known || !samePeer(self, c.summary.Self)
	d.problems = c.setProblems(results)
	c.known = true

	eachPodCIDR(self, d.Removed, func(p netip.Prefix) { delete(c.inUse, p) })
	eachPodCIDR(c.summary.Self, d.Added, func(p netip.Prefix) { c.inUse[p] = true })
	return d
}

// setPeer stores or deletes the peer of a result, and records any difference in change. A modified peer is listed as
// both removed and added.
func (c *current) setPeer(r result, change *Change) {
	old := c.peers[r.name]
	if samePeer(old, r.peer) {
		return
	}

	c.sorted = nil
	if old != nil {
		change.Removed = append(change.Removed, *old)
		delete(c.peers, r.name)
	}
	if r.peer != nil {
		change.Added = append(change.Added, *r.peer)
		c.peers[r.name] = r.peer
	}
}

// setProblems stores the results' problems, and reports whether any have changed.
func (c *current) setProblems(results []result) (changed bool) {
	for _, r := range results {
		problems := sortProblems(r.problems)
		changed = changed || !slices.Equal(problems, c.problems[r.name])
		delete(c.problems, r.name)
		if len(problems) > 0 {
			c.problems[r.name] = problems
		}
	}
	if !changed {
		return false
	}

	c.summary.Problems = nil
	for _, name := range slices.Sorted(maps.Keys(c.problems)) {
		c.summary.Problems = append(c.summary.Problems, c.problems[name]...)
	}
	return true
}

func eachPodCIDR(self *Peer, peers []Peer, do func(netip.Prefix)) {
	if self != nil {
		eachPodCIDR(nil, []Peer{*self}, do)
	}
	for _, peer := range peers {
		for _, p := range peer.PodCIDRs {
			do(p)
		}
	}
}

func samePeer(a, b *Peer) bool { return a == b || (a != nil && b != nil && a.Equal(*b)) }
