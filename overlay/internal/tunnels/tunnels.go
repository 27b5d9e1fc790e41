package tunnels

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
)

// Linger is the default time for which a tunnel stays in use after its last advertisement.
const Linger = 30 * time.Second

// maxTunnels limits the tunnels in use, so that nodes with absurd advertisements do not cause thousands of rules.
const maxTunnels = 6

// These are the names of the filter's targets that keep other senders out of the tunnel. Agents wait for them.
const (
	FilterAddresses = "filter addresses"
	FilterRules     = "filter rules"
)

// These are IP protocol numbers. A tunnel that declares IPv6InIP may also send IPv4InIP.
const (
	IPv4InIP = 4
	IPv6InIP = 41
)

// Name describes the traffic that a firewall must allow for a tunnel, such as "UDP port 4789".
func Name(p overlay.Packets) string {
	switch p.Protocol {
	case 0:
		return fmt.Sprint("UDP port ", p.Port)
	case IPv6InIP:
		return fmt.Sprint("IP protocols ", IPv4InIP, " and ", IPv6InIP)
	}
	return fmt.Sprint("IP protocol ", p.Protocol)
}

// An ID identifies a tunnel. VNI 0 means that it is not VXLAN, and port 0 that it does not use UDP.
type ID struct{ Port, VNI int }

// Of returns the tunnel on which a node receives: the values that it advertises, else the values of id. An
// advertisement cannot change the kind of the tunnel.
func (id ID) Of(p overlay.Peer) ID {
	switch {
	case id.Port == 0:
		return id
	case id.VNI == 0:
		return ID{Port: cmp.Or(p.Tunnel.Port, id.Port)}
	}
	return ID{Port: cmp.Or(p.Tunnel.Port, id.Port), VNI: cmp.Or(p.Tunnel.VNI, id.VNI)}
}

// Device returns the name of the tunnel's receive-only device. It is at most 15 bytes long.
func (id ID) Device() string { return fmt.Sprintf("v%dp%d", id.VNI, id.Port) }

// A Set has the tunnels in use besides the configured one. It is safe for concurrent use.
type Set struct {
	own    ID
	linger time.Duration
	woken  chan struct{}

	mu    sync.Mutex
	self  ID               // advertised by this node
	nodes map[ID]int       // how many nodes advertise each tunnel
	until map[ID]time.Time // when each tunnel that is no longer advertised expires
	used  []ID
}

// NewSet returns an empty set for a node with the configured tunnel own.
func NewSet(own ID, linger time.Duration) *Set {
	return &Set{own: own, linger: linger, woken: make(chan struct{}, 1), nodes: map[ID]int{}, until: map[ID]time.Time{}}
}

// Replace sets all nodes.
func (s *Set) Replace(self overlay.Peer, peers []overlay.Peer) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for id := range s.nodes {
		s.nodes[id] = 0
	}

	s.self = s.own.Of(self)
	s.count(1, self)
	s.count(1, peers...)
	s.update()
}

// Change removes and adds peers.
func (s *Set) Change(c overlay.Change) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.count(-1, c.Removed...)
	s.count(1, c.Added...)
	s.update()
}

func (s *Set) count(by int, nodes ...overlay.Peer) {
	for _, p := range nodes {
		if id := s.own.Of(p); id != s.own {
			s.nodes[id] += by
		}
	}
}

// Others returns the tunnels in use, sorted. The caller must not change the slice.
func (s *Set) Others() []ID {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.used
}

// update applies the counts, and wakes Run unless there is nothing to wait for or to report.
func (s *Set) update() {
	if len(s.nodes) == 0 {
		return
	}

	s.expire()
	wait.Notify(s.woken)
}

// expire recomputes the tunnels in use. It returns when the next one expires, or the zero time if none will.
func (s *Set) expire() (next time.Time) {
	now := time.Now()
	for id, nodes := range s.nodes {
		end := cmp.Or(s.until[id], now.Add(s.linger))
		delete(s.until, id)

		switch {
		case nodes > 0: // still advertised
		case !now.Before(end):
			delete(s.nodes, id)
		default:
			s.until[id] = end
			if next.IsZero() || end.Before(next) {
				next = end
			}
		}
	}

	s.used = s.chooseTunnels()
	return next
}

// chooseTunnels returns the tunnels to keep, sorted. If there are too many, it prefers the one that this node
// advertises, and then those that the most nodes advertise.
func (s *Set) chooseTunnels() []ID {
	byValue := func(a, b ID) int { return cmp.Or(a.Port-b.Port, a.VNI-b.VNI) }
	weight := func(id ID) int {
		if id == s.self {
			return 1 << 30 // more than any node count
		}
		return s.nodes[id]
	}

	ids := slices.SortedFunc(maps.Keys(s.nodes), func(a, b ID) int { return cmp.Or(weight(b)-weight(a), byValue(a, b)) })
	ids = ids[:min(len(ids), maxTunnels-1)] // the configured tunnel counts too
	slices.SortFunc(ids, byValue)
	return ids
}

// Run expires lingering tunnels, and calls changed whenever the result of Others changes, until ctx ends.
func (s *Set) Run(ctx context.Context, changed func()) {
	var reported []ID
	for ctx.Err() == nil {
		var timer <-chan time.Time
		s.mu.Lock()
		if next := s.expire(); !next.IsZero() {
			timer = time.After(time.Until(next))
		}
		s.mu.Unlock()

		if used := s.Others(); !slices.Equal(used, reported) {
			reported = used
			changed()
		}

		select {
		case <-ctx.Done():
		case <-s.woken:
		case <-timer:
		}
	}
}
