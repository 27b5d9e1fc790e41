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
	"github.com/cnikit/cnikit/overlay/internal/hostfirewall"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// flows schedules purges of the conntrack entries that contradict the rules. The kernel decides on a flow's NAT at its
// first packet, and keeps the entry as long as packets follow.
type flows struct {
	woken chan struct{}

	mu      sync.Mutex
	inForce bool                // the rules were found correct or written at least once
	pending bool                // entries may be older than rules or members
	urgent  bool                // the rules are new
	joined  map[netip.Addr]bool // the first addresses of the Pod CIDRs that were added since the last purge
}

// restPerFlow is the pause after a purge, per conntrack entry: about 200 times the time to read one. A purge has to
// read all entries, so one for new nodes, new clients or a lost address waits for that pause.
const restPerFlow = 500 * time.Microsecond

// afterObservation requests a purge the first time that the rules are found correct. That covers an earlier process
// that stopped between writing the rules and purging, and a table that was restored at boot.
func (s *flows) afterObservation(right bool) {
	s.mu.Lock()
	first := right && !s.inForce
	s.mu.Unlock()

	if first {
		s.afterRules()
	}
}

// afterRules requests an immediate purge.
func (s *flows) afterRules() {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.inForce = true
	s.pending, s.urgent = true, true
	wait.Notify(s.woken)
}

// schedule requests a purge after the pause that follows the last one, so that a tenant who keeps changing the
// clients cannot keep the agent busy.
func (s *flows) schedule() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pending = true
}

// afterMembers records the Pod CIDRs among the added members, and requests a purge if there are any.
func (s *flows) afterMembers(added []member) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, m := range added {
		if m.group == blockGroup || m.group == podGroup {
			s.joined[m.First] = true
			s.pending = true
		}
	}
}

// takePurge claims the pending purge, if it is due. rested means that the pause after the last one is over.
func (s *flows) takePurge(rested bool) (joined map[netip.Addr]bool, due bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	mustWait := !s.urgent && !rested
	if !s.inForce || !s.pending || mustWait {
		return nil, false
	}

	joined, s.joined = s.joined, map[netip.Addr]bool{}
	s.pending, s.urgent = false, false
	return joined, true
}

// putBack schedules a failed purge again.
func (s *flows) putBack(joined map[netip.Addr]bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pending = true
	maps.Copy(s.joined, joined)
}

// purgeFlows deletes outdated conntrack entries until ctx ends.
func (f *Backend) purgeFlows(ctx context.Context) error {
	var rested time.Time
	var sources []netip.Addr // the routes' source addresses at the last purge
	var retired []netip.Addr // earlier sources, which flows keep as long as the host has them
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wait.UntilTick(tick)):
		case <-f.flows.woken:
		}

		if len(f.lostAddresses(retired)) > 0 {
			f.flows.schedule()
		}
		joined, due := f.flows.takePurge(time.Now().After(rested))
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

	_ = hostnet.WithRoutes(f.netNS, func(r *hostnet.Routes) error { // the next tick tries again
		lost = slices.DeleteFunc(slices.Clone(addrs), r.IsLocal)
		return nil
	})
	return lost
}

// deleteOutdated removes the outdated entries, and returns the number of all entries.
func (f *Backend) deleteOutdated(joined map[netip.Addr]bool, lost []netip.Addr) (count int, err error) {
	err = hostnet.WithRoutes(f.netNS, func(r *hostnet.Routes) error {
		c := flowCheck{Nodes: f.cluster.Nodes(), exempt: f.exempt, joined: joined, lost: lost, isLocal: r.IsLocal}
		c.masquerades = !f.config.keepSources
		c.encrypted = f.translates && f.config.encrypted
		c.clients = f.clients()
		if c.Nodes == nil {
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
	*hostfirewall.Nodes
	exempt  []member
	joined  map[netip.Addr]bool
	lost    []netip.Addr // former sources of routes that the host no longer has
	isLocal func(netip.Addr) bool

	masquerades bool
	encrypted   bool        // the tunnel is encrypted, so non-pod sources must be SNATed to the tunnel address
	clients     []nft.Range // that may be SNATed to it; nil: unknown, or none is translated
}

// outdated reports whether the rules would now give a flow another source. A pod's TCP or SCTP connection that has seen
// a reply would not survive that, so it stays unless the host has lost its source address.
func (c flowCheck) outdated(flow conntrack.Flow) bool {
	const tcp, sctp = 6, 132
	from, seenAs := flow.Orig.Src.Addr(), flow.Reply.Dst.Addr() // before and after SNAT
	to := flow.Reply.Src.Addr()                                 // after DNAT
	switch {
	case !c.IsPod(from):
		return c.mistranslated(flow)
	case !c.masquerades:
		return false
	case slices.Contains(c.lost, seenAs):
		return true
	case flow.Replied && (flow.Protocol == tcp || flow.Protocol == sctp):
		return false
	}

	if cidr, toPod := c.PodCIDR(to); toPod { // other programs masquerade flows to Services and host ports
		return seenAs != from && c.joined[cidr.Addr()] && flow.Orig.Dst == flow.Reply.Src
	}

	exempt := slices.ContainsFunc(c.exempt, singleMember(exemptGroup, to).overlaps)
	return seenAs == from && !exempt && !c.isLocal(to)
}

// mistranslated reports whether a flow that doesn't come from a pod must lose its conntrack entry. That ends the
// connection, but otherwise its replies would stay unencrypted, the peer would drop its requests, or it would bypass a
// new policy.
func (c flowCheck) mistranslated(flow conntrack.Flow) bool {
	from, seenAs := flow.Orig.Src.Addr(), flow.Reply.Dst.Addr()
	cidr, toPod := c.PodCIDR(flow.Reply.Src.Addr())
	switch {
	case !toPod || slices.Contains(c.Self.PodCIDRs, cidr):
		return false
	case seenAs == from:
		return c.encrypted
	}

	direct := flow.Orig.Dst == flow.Reply.Src // kube-proxy translates the clients of Services
	return direct && c.clients != nil && c.IsPod(seenAs) && !nft.Covers(c.clients, from) && !c.isLocal(from)
}
