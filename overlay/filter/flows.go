package filter

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/wait"
)

// flows schedules the removal of connection tracking entries that contradict the rules. The kernel decides on the
// translation of a flow at its first packet, and keeps the entry as long as packets follow.
type flows struct {
	woken chan struct{}

	mu      sync.Mutex
	inForce bool                // the rules were right or written at least once
	pending bool                // entries may be older than rules or members
	urgent  bool                // the rules are new
	joined  map[netip.Addr]bool // the first addresses of the Pod CIDRs that were added since the last removal
}

// restPerFlow is about 200 times the time to read an entry. All entries have to be read, so a removal for new nodes
// or clients, or for a lost address, waits for a pause after the last one.
const restPerFlow = 500 * time.Microsecond

// afterObservation covers an earlier process that ended between its write and its removal, and a table that was
// restored at boot.
func (s *flows) afterObservation(right bool) {
	s.mu.Lock()
	first := right && !s.inForce
	s.mu.Unlock()
	if first {
		s.afterRules()
	}
}

func (s *flows) afterRules() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.inForce, s.pending, s.urgent = true, true, true
	wait.Notify(s.woken)
}

// schedule requests a removal after the pause that follows the last one, so that a tenant who keeps changing the
// clients cannot keep the agent busy.
func (s *flows) schedule() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pending = true
}

func (s *flows) afterMembers(added []member) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, m := range added {
		if m.group == blockGroup || m.group == podGroup {
			s.joined[m.First], s.pending = true, true
		}
	}
}

// take returns the work that is due.
func (s *flows) take(rested bool) (joined map[netip.Addr]bool, due bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.inForce || !s.pending || !s.urgent && !rested {
		return nil, false
	}
	joined, s.joined, s.pending, s.urgent = s.joined, map[netip.Addr]bool{}, false, false
	return joined, true
}

// putBack repeats work that has failed.
func (s *flows) putBack(joined map[netip.Addr]bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pending = true
	maps.Copy(s.joined, joined)
}

// purgeFlows removes entries until ctx ends.
func (f *Backend) purgeFlows(ctx context.Context) error {
	ticker := time.NewTicker(tick)
	defer ticker.Stop()
	var rested time.Time
	var sources []netip.Addr // of the routes, at the last removal
	var retired []netip.Addr // earlier sources, which flows keep as long as the host has them
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		case <-f.flows.woken:
		}
		if len(f.lostAddresses(retired)) > 0 {
			f.flows.schedule()
		}
		joined, due := f.flows.take(time.Now().After(rested))
		if !due {
			continue
		}
		current := f.host.facts().sourceAddresses()
		inUse := slices.Concat(sources, retired)
		lost := f.lostAddresses(inUse)
		count, err := f.deleteOutdated(joined, lost)
		rested = time.Now().Add(2*tick + time.Duration(count)*restPerFlow)
		if err != nil && !errors.Is(err, errors.ErrUnsupported) {
			f.flows.putBack(joined)
			continue
		}
		sources = current
		retired = slices.DeleteFunc(inUse, func(a netip.Addr) bool {
			return slices.Contains(current, a) || slices.Contains(lost, a)
		})
	}
}

// lostAddresses returns those of the addresses that the host no longer has.
func (f *Backend) lostAddresses(addrs []netip.Addr) (lost []netip.Addr) {
	if len(addrs) == 0 {
		return nil
	}
	_ = f.withRoutes(func(r *routes) error { // the next tick tries again
		lost = slices.DeleteFunc(slices.Clone(addrs), r.isLocal)
		return nil
	})
	return lost
}

// deleteOutdated removes the outdated entries, and returns the number of all entries.
func (f *Backend) deleteOutdated(joined map[netip.Addr]bool, lost []netip.Addr) (count int, err error) {
	err = f.withRoutes(func(r *routes) error {
		c := flowCheck{nodes: f.cluster.nodes(), exempt: f.exempt, joined: joined, lost: lost, isLocal: r.isLocal}
		c.masquerades, c.encrypted, c.clients = !f.config.keepSources, f.translates && f.config.encrypted, f.clients()
		if c.nodes == nil {
			return nil
		}
		return conntrack.Delete(nil, func(flow conntrack.Flow) bool {
			count++
			return c.outdated(flow)
		})
	})
	return count, err
}

// A flowCheck compares flows with the rules for masquerading.
type flowCheck struct {
	*nodes
	exempt  []member
	joined  map[netip.Addr]bool
	lost    []netip.Addr // former sources of routes that the host no longer has
	isLocal func(netip.Addr) bool

	masquerades bool
	encrypted   bool        // the tunnel, which other sources enter only with the tunnel address
	clients     []nft.Range // that may take it; nil: unknown, or none is translated
}

// outdated reports whether the rules would give the flow of a pod another source. A connection that has worked stays,
// because it would not survive that, unless the host has lost its source.
func (c flowCheck) outdated(flow conntrack.Flow) bool {
	const tcp, sctp = 6, 132
	from, seenAs, to := flow.Orig.Src.Addr(), flow.Reply.Dst.Addr(), flow.Reply.Src.Addr()
	switch {
	case !c.isPod(from):
		return c.mistranslated(flow)
	case !c.masquerades:
		return false
	case slices.Contains(c.lost, seenAs):
		return true
	case flow.Replied && (flow.Protocol == tcp || flow.Protocol == sctp):
		return false
	}
	if cidr, toPod := c.podCIDR(to); toPod { // other programs masquerade flows to Services and host ports
		return seenAs != from && c.joined[cidr.Addr()] && flow.Orig.Dst == flow.Reply.Src
	}
	exempt := slices.ContainsFunc(c.exempt, singleMember(exemptGroup, to).overlaps)
	return seenAs == from && !exempt && !c.isLocal(to)
}

// mistranslated reports whether a flow that is not of a pod must not go on with its source. That ends a connection, but
// its replies would stay unencrypted, the peer would drop its requests, or it would pass a new policy.
func (c flowCheck) mistranslated(flow conntrack.Flow) bool {
	from, seenAs := flow.Orig.Src.Addr(), flow.Reply.Dst.Addr()
	cidr, toPod := c.podCIDR(flow.Reply.Src.Addr())
	switch {
	case !toPod || slices.Contains(c.self.PodCIDRs, cidr):
		return false
	case seenAs == from:
		return c.encrypted
	}
	direct := flow.Orig.Dst == flow.Reply.Src // kube-proxy translates the clients of Services
	return direct && c.clients != nil && c.isPod(seenAs) && !nft.Covers(c.clients, from) && !c.isLocal(from)
}
