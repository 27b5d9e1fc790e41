package routed

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// kernel holds the backend's netlink connection, and the links whose events concern it.
type kernel struct {
	dialer           hostnet.Dialer
	device, underlay atomic.Int64 // link indexes at the last lookup; 0: absent
}

func (b *backend) connect() (*hostnet.Conn, error)         { return b.kernel.dialer.Connect("") }
func (b *backend) sysctlConn() (hostnet.SysctlConn, error) { return b.connect() }

// Close closes the connection to the kernel, whose state stays.
func (b *backend) Close() error {
	b.kernel.dialer.Close()
	return nil
}

func (b *backend) entries() hostnet.Entries {
	return hostnet.Entries{
		Device: b.config.Description.Device, Find: func(bool) (hostnet.EntryConn, int, error) { return b.findDevice() },
	}
}

func (b *backend) routeStore() batch.Store[netip.Prefix, route] {
	return batch.Store[netip.Prefix, route]{Read: b.observeRoutes, Write: b.writeRoutes}
}

// observeRoutes returns the backend's routes in the main table, which have Config.RouteProtocol as both their
// protocol and their metric.
func (b *backend) observeRoutes(context.Context) (map[netip.Prefix]route, error) {
	conn, device, err := b.findDevice()
	if err != nil {
		return nil, err
	}
	if _, err := b.findUnderlay(conn); err != nil { // records its index for Watch
		return nil, err
	}

	seen, mark := map[netip.Prefix]route{}, b.config.RouteProtocol
	err = hostnet.EachMainRoute(conn, func(r *nl.Route) {
		if r.Protocol != mark || r.Metric != mark || r.TOS != 0 {
			return
		}

		odd := r.Type != unix.RTN_UNICAST || r.Encapsulated || r.Tuned || r.MTU != 0
		wrongLink := b.config.Device != nil && r.Link != device
		have := route{via: hostnet.NextHop(r), src: r.Src, odd: odd || wrongLink}
		if first, twice := seen[r.Dst]; twice && first != have { // a dump may repeat an identical route
			have.odd = true
		}
		seen[r.Dst] = have
	})
	return seen, hostnet.Partial(err)
}

// writeRoutes applies a batch that either removes routes or sets them. An error for one route goes into its write.
func (b *backend) writeRoutes(_ context.Context, writes []reconcile.Write[netip.Prefix, route]) error {
	conn, device, err := b.findDevice()
	if err != nil {
		return err
	}

	if writes[0].Op == reconcile.Remove {
		for i, w := range writes {
			writes[i].Err = b.deleteRoute(conn, w.Key)
		}
		return nil
	}

	if device == 0 && b.config.Device != nil {
		return hostnet.NoDevice(b.config.Description.Device)
	}

	var present map[netip.Prefix][]int // read once, and only for a route that exists
	for i, w := range writes {
		r := b.anyRoute(w.Key)
		r.Gateway, r.Src = w.Desired.via, w.Desired.src
		if device != 0 {
			r = hostnet.ThroughTunnel(r, device)
		}

		// Try to add first, because a replace could overwrite a foreign route.
		refused := hostnet.SendRoutes(conn, nl.Add, []nl.Route{r})[0]
		if errors.Is(refused, nl.ErrExists) && present == nil {
			present, err = b.protocols(conn)
		}
		if err != nil {
			return err
		}
		if errors.Is(refused, nl.ErrExists) && len(present[w.Key]) > 0 {
			refused = b.replaceRoute(conn, r, present[w.Key])
		}
		writes[i].Err = b.noteOffLink(r, refused)
	}
	return nil
}

// anyRoute matches the backend's route with any gateway, which may have changed since the last observation.
func (b *backend) anyRoute(dst netip.Prefix) nl.Route {
	return nl.Route{Dst: dst, Protocol: b.config.RouteProtocol, Metric: b.config.RouteProtocol}
}

func (b *backend) deleteRoute(conn *hostnet.Conn, dst netip.Prefix) error {
	return conn.WriteRoutes(nl.Delete, []nl.Route{b.anyRoute(dst)})[0]
}

// protocols returns the protocols of the routes with the backend's metric, by destination.
func (b *backend) protocols(conn *hostnet.Conn) (map[netip.Prefix][]int, error) {
	all := map[netip.Prefix][]int{}
	err := hostnet.EachMainRoute(conn, func(r *nl.Route) {
		if r.Metric == b.config.RouteProtocol && r.TOS == 0 {
			all[r.Dst] = append(all[r.Dst], r.Protocol)
		}
	})
	if errors.Is(err, nl.ErrPartial) { // a busy node may never have a complete dump
		return all, nil
	}
	return all, err
}

// replaceRoute changes a route in one step, so that no packet takes the default route. The kernel replaces the first
// route with that destination and metric, whoever owns it, so all present ones must have the backend's protocol.
func (b *backend) replaceRoute(conn *hostnet.Conn, r nl.Route, present []int) error {
	if slices.ContainsFunc(present, func(protocol int) bool { return protocol != r.Protocol }) {
		return hostnet.RouteTaken(r.Dst, r.Metric)
	}

	// Delete our duplicates, leaving one route to replace.
	for range present[1:] {
		if err := b.deleteRoute(conn, r.Dst); err != nil {
			return err
		}
	}
	return hostnet.SendRoutes(conn, nl.Set, []nl.Route{r})[0]
}

// noteOffLink records whether a write has failed because of its gateway, and returns its error.
func (b *backend) noteOffLink(r nl.Route, err error) error {
	b.mu.Lock()
	defer b.mu.Unlock()

	delete(b.offLink, r.Dst)
	if r.Link == 0 && (errors.Is(err, unix.ENETUNREACH) || errors.Is(err, unix.EHOSTUNREACH)) {
		b.offLink[r.Dst] = r.Gateway
		return fmt.Errorf("the gateway is not on a link of this node: %w", err)
	}
	return err
}

// Watch implements [overlay.Backend]. It triggers the targets that each batch of netlink events may affect.
func (b *backend) Watch(ctx context.Context, trigger func(...reconcile.Target)) error {
	conn, err := b.connect()
	if err != nil {
		return fmt.Errorf("watch %s: %w", b.Name(), err)
	}

	kinds := []nl.EventKind{nl.LinkEvent, nl.AddrEvent, nl.RouteEvent, nl.NetconfEvent}
	if b.config.Device != nil {
		kinds = append(kinds, nl.NeighEvent)
	}
	subscription, err := conn.Events(ctx, kinds...)
	if err != nil {
		return fmt.Errorf("watch %s: %w", b.Name(), err)
	}
	defer func() { _ = subscription.Close() }()

	// Start with an overflow, because anything may have changed before we subscribed.
	for events := []nl.Event{{Kind: nl.Overflow}}; err == nil; events, err = subscription.Receive(ctx) {
		if slices.ContainsFunc(events, b.affectsAllTargets) {
			trigger(b.targets...)
		} else if slices.ContainsFunc(events, b.onDevice) {
			trigger(b.resolving...)
		}
	}

	if ctx.Err() != nil {
		return nil
	}
	return fmt.Errorf("watch %s: %w", b.Name(), err)
}

func (b *backend) onDevice(e nl.Event) bool {
	return e.Link != 0 && e.Link == int(b.kernel.device.Load())
}

// affectsAllTargets reports whether an event calls for observing everything. It allows for changes that the kernel
// doesn't announce: a link that goes down or loses an address also loses routes.
func (b *backend) affectsAllTargets(e nl.Event) bool {
	device, underlay := int(b.kernel.device.Load()), int(b.kernel.underlay.Load())
	if b.onDevice(e) {
		return e.Kind != nl.NeighEvent // a device that resolves addresses causes these all the time
	}

	switch e.Kind {
	case nl.LinkEvent, nl.AddrEvent:
		// While the device or the underlay is missing, any link may become it.
		deviceMissing := device == 0 && b.config.Device != nil
		return e.Link == underlay || underlay == 0 || deviceMissing
	case nl.NetconfEvent:
		return e.Link < 0 // the "all" or "default" sysctls
	case nl.RouteEvent:
		b.mu.Lock()
		defer b.mu.Unlock()
		return e.Protocol == b.config.RouteProtocol || b.hops[e.Dst].via.IsValid()
	}
	return e.Kind == nl.Overflow
}

func (b *backend) Cleanup(ctx context.Context) error {
	if err := errors.Join(b.deviceStore().Clear(ctx), b.routeStore().Clear(ctx)); err != nil {
		return fmt.Errorf("clean up %s: %w", b.Name(), err)
	}
	return nil
}
