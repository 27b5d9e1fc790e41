package hostnet

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// scanPause is the minimum time between two route dumps. It limits the cost on a host whose routes change all the time.
const scanPause = time.Second

// A RouteMonitor finds conflicting routes for a backend that doesn't look for them, and whose own routes have no known
// mark. When in doubt, it assumes that a route is the backend's. Its methods are safe for concurrent use.
type RouteMonitor struct {
	Device, Bridge string        // the links of the backend and of the pods; empty: none
	Resync         time.Duration // finds routes that are older than their peer; 0 or less: never
	NetNS          string        // path; default: the namespace of the calling thread

	pods      PodIndex
	conflicts Conflicts

	mu       sync.Mutex
	outdated chan struct{}                  // nil before Run
	gateways map[netip.Prefix][2]netip.Addr // Underlay and Alternate of the direct peers, by Pod CIDR
	origins  map[routeOrigin]struct{}       // origins of the backend's routes at the last scan
	device   int                            // link index at the last scan
	underlay int                            // link index at the last scan
}

// A routeOrigin is what an event tells about the owner of a route.
type routeOrigin struct{ link, protocol int }

// Update applies a topology change. A nil self leaves the local node as it was. It does no I/O.
func (m *RouteMonitor) Update(self *overlay.Peer, c overlay.Change) {
	m.pods.Change(c)

	m.mu.Lock()
	defer m.mu.Unlock()
	if m.gateways == nil {
		m.gateways = map[netip.Prefix][2]netip.Addr{}
	}

	for _, p := range c.Removed {
		for _, cidr := range p.PodCIDRs {
			delete(m.gateways, cidr)
		}
	}
	for _, p := range c.Added {
		for _, cidr := range p.PodCIDRs {
			if m.Device == "" || p.Path == overlay.Direct {
				m.gateways[cidr] = [2]netip.Addr{p.Underlay, p.Alternate}
			} else {
				delete(m.gateways, cidr) // a route via the peer's address bypasses the tunnel
			}
		}
	}

	if self != nil && !self.Equal(m.pods.Self()) {
		m.pods.SetSelf(*self)
		wait.Notify(m.outdated)
	}
}

// Findings returns the result of the last scan.
func (m *RouteMonitor) Findings() reconcile.Findings { return m.conflicts.Findings() }

// Run scans after foreign changes of routes and rules, and calls changed when the findings differ. It returns nil when
// ctx ends.
func (m *RouteMonitor) Run(ctx context.Context, changed func()) error {
	conn, err := Dial(m.NetNS)
	if err != nil {
		return fmt.Errorf("watch routes: %w", err)
	}
	defer conn.Close()
	conn.view.Store(nl.ViewOf(ctx))

	outdated := make(chan struct{}, 1)
	m.mu.Lock()
	m.outdated = outdated
	m.mu.Unlock()

	var scans sync.WaitGroup
	defer scans.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	scans.Go(func() { m.keepScanning(ctx, conn, outdated, changed) })

	kinds := []nl.EventKind{nl.LinkEvent, nl.AddrEvent, nl.RouteEvent, nl.RuleEvent}
	return nl.Watch(ctx, conn.NS(), kinds, func(events []nl.Event) {
		if slices.ContainsFunc(events, m.needsScan) {
			wait.Notify(outdated)
		}
	})
}

// keepScanning scans the routes after each signal on outdated and at each resync, until ctx ends. It retries a
// failed scan, and calls changed when the findings have changed.
func (m *RouteMonitor) keepScanning(ctx context.Context, conn *Conn, outdated chan struct{}, changed func()) {
	resync := time.Tick(m.Resync)
	for {
		select {
		case <-ctx.Done():
			return
		case <-outdated:
		case <-resync:
		}

		before := m.Findings()
		if m.scan(conn) != nil { // such as an interrupted dump
			wait.Notify(outdated)
		}
		if !slices.Equal(before, m.Findings()) {
			changed()
		}

		wait.Sleep(ctx, scanPause)
	}
}

// needsScan ignores events that look like the backend's own writes, so that a changed node does not cost a dump.
func (m *RouteMonitor) needsScan(e nl.Event) bool {
	m.mu.Lock()
	_, sameOrigin := m.origins[routeOrigin{e.Link, e.Protocol}]
	onDevice := e.Link == m.device && m.device != 0
	underlay := m.underlay
	m.mu.Unlock()

	if e.Kind == nl.RouteEvent && !m.conflicts.usesLink(e.Link) {
		if onDevice {
			return false
		}
		if sameOrigin && !e.OtherTable && m.pods.Remote(e.Dst) == e.Dst {
			return false
		}
	}
	return m.conflicts.Outdated(e, &m.pods, underlay)
}

// Scan updates the findings once.
func (m *RouteMonitor) Scan() error {
	conn, err := Dial(m.NetNS)
	if err != nil {
		return fmt.Errorf("read routes: %w", err)
	}
	defer conn.Close()
	return m.scan(conn)
}

// scan reads the host's routes and updates the conflicts. It also records the links and protocols of the backend's
// routes, by which later route events are attributed.
func (m *RouteMonitor) scan(conn *Conn) error {
	s := routeScan{RouteMonitor: m, own: map[netip.Prefix]nl.Route{}}
	if err := s.read(conn); err != nil {
		return fmt.Errorf("read routes: %w", err)
	}

	m.conflicts.Update(conn, &m.pods, s.conflicting(), s.foreignInTable)

	origins := map[routeOrigin]struct{}{}
	for _, r := range s.own {
		origins[routeOrigin{r.Link, r.Protocol}] = struct{}{}
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	m.origins = origins
	m.device, m.underlay = s.deviceIndex, s.underlayIndex
	return nil
}

// A routeScan sorts the routes of the main table into the backend's and foreign ones.
type routeScan struct {
	*RouteMonitor
	deviceIndex, bridgeIndex, underlayIndex int // 0: absent

	own          map[netip.Prefix]nl.Route // the backend's route to a peer's Pod CIDR
	summary      []netip.Prefix            // its routes over the device that may cover many Pod CIDRs
	unattributed []nl.Route                // the other routes into the Pod CIDRs of peers
	local        []nl.Route                // foreign routes that take packets for pods of this node
}

// read looks up the link indexes of the device, the bridge and the underlay, and then classifies each route of the
// main table.
func (s *routeScan) read(conn *Conn) error {
	links, err := conn.SharedLinks()
	for _, link := range links {
		switch attrs := link.Attrs(); attrs.Name {
		case s.Device:
			s.deviceIndex = attrs.Index
		case s.Bridge:
			s.bridgeIndex = attrs.Index
		}
	}

	underlay, underlayErr := FindUnderlay(conn, s.pods.Self().Underlay, s.deviceIndex)
	if err := errors.Join(err, underlayErr); err != nil {
		return err
	}
	s.underlayIndex = underlay.Index

	return EachMainRoute(conn, s.classifyRoute)
}

// classifyRoute files a route under own, summary, unattributed or local, or ignores it if it is harmless.
func (s *routeScan) classifyRoute(r *nl.Route) {
	cidr := s.pods.routedCIDR(r.Dst)
	switch {
	case cidr.IsValid() && !s.leadsToPeer(r, cidr):
		s.unattributed = append(s.unattributed, *r)
	case cidr == r.Dst:
		s.adopt(*r)
	case cidr.IsValid(): // a more specific route that still leads to the peer
	case usesLink(r, s.deviceIndex):
		s.summary = append(s.summary, r.Dst)
	case usesLink(r, s.bridgeIndex):
	case r.Type != unix.RTN_UNICAST && s.pods.localCIDR(r.Dst) == r.Dst: // a backend may drop packets for unused pod IPs
	case s.pods.TakesLocal(r, s.underlayIndex):
		s.local = append(s.local, *r)
	}
}

func usesLink(r *nl.Route, link int) bool {
	return link != 0 && (r.Link == link || slices.Contains(r.Paths, link))
}

// leadsToPeer reports whether a route goes through the backend's device, or via the Pod CIDR's node if the path
// to that node is direct.
func (s *routeScan) leadsToPeer(r *nl.Route, cidr netip.Prefix) bool {
	if usesLink(r, s.deviceIndex) {
		return true
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	addresses := s.gateways[cidr]
	return r.Gateway.IsValid() && slices.Contains(addresses[:], r.Gateway)
}

// adopt records a route as the backend's, unless one with a lower metric came first.
func (s *routeScan) adopt(r nl.Route) {
	if _, known := s.own[r.Dst]; !known {
		s.own[r.Dst] = r
	}
}

// conflicting returns the foreign routes of the main table that take packets for pods.
func (s *routeScan) conflicting() []nl.Route {
	for _, r := range s.unattributed {
		if r.Dst == s.pods.Remote(r.Dst) && !inet.AnyCovers(s.summary, r.Dst) {
			s.adopt(r) // the backend may use a router, or several devices
		}
	}

	found := s.local
	for _, r := range s.unattributed {
		own, known := s.own[s.pods.Remote(r.Dst)]
		sameHop := r.Link == own.Link && r.Gateway == own.Gateway && r.Type == own.Type
		sameMark := r.Protocol == own.Protocol && own.Protocol > unix.RTPROT_STATIC
		looksForeign := !sameHop && !sameMark
		if !known || (looksForeign && s.pods.TakesRemote(&r, own.Metric)) {
			found = append(found, r)
		}
	}
	return found
}

// foreignInTable is a [RouteFilter]. If the main table has no route to a Pod CIDR, the backend may use another table.
func (s *routeScan) foreignInTable(r *nl.Route, cidr netip.Prefix) bool {
	if s.pods.localCIDR(cidr).IsValid() {
		return r.Link != s.deviceIndex || r.Link == 0
	}

	_, known := s.own[cidr]
	return (known || inet.AnyCovers(s.summary, cidr)) && !s.leadsToPeer(r, cidr)
}
