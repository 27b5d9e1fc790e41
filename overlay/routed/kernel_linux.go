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

type kernel struct {
	dialer           hostnet.Dialer
	device, underlay atomic.Int64 // indexes at the last look; 0: absent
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

func (b *backend) observeRoutes(context.Context) (map[netip.Prefix]route, error) {
	conn, device, err := b.findDevice()
	if err != nil {
		return nil, err
	}
	if _, err := b.findUnderlay(conn); err != nil { // for Watch
		return nil, err
	}
	seen, mark := map[netip.Prefix]route{}, b.config.RouteProtocol
	err = hostnet.EachMainRoute(conn, func(r *nl.Route) {
		if r.Protocol != mark || r.Metric != mark || r.TOS != 0 {
			return
		}
		odd := r.Type != unix.RTN_UNICAST || r.Encapsulated || r.Tuned || r.MTU != 0
		seen[r.Dst] = route{via: r.Gateway, src: r.Src, odd: odd || b.config.Device != nil && r.Link != device}
	})
	return seen, hostnet.Partial(err)
}

func (b *backend) writeRoutes(_ context.Context, writes []reconcile.Write[netip.Prefix, route]) error {
	conn, device, err := b.findDevice()
	if err != nil {
		return err
	}
	for i := range writes {
		w := &writes[i]
		r := nl.Route{Dst: w.Key, Protocol: b.config.RouteProtocol, Metric: b.config.RouteProtocol}
		switch {
		case w.Op == reconcile.Remove:
			w.Err = deleteRoute(conn, r)
		case device == 0 && b.config.Device != nil:
			w.Err = hostnet.NoDevice(b.config.Description.Device)
		default:
			r.Gateway, r.Src, r.Link, r.OnLink = w.Desired.via, w.Desired.src, device, device != 0
			w.Err = b.setRoute(conn, r)
		}
	}
	return nil
}

// deleteRoute names no gateway, because it may have changed since the last observation.
func deleteRoute(conn *hostnet.Conn, r nl.Route) error {
	return conn.WriteRoutes(nl.Delete, []nl.Route{{Dst: r.Dst, Protocol: r.Protocol, Metric: r.Metric}})[0]
}

// setRoute changes a route by deleting and adding it, once the kernel has accepted the gateway. A replacement would
// affect the first route with that destination and metric, whoever owns it.
func (b *backend) setRoute(conn *hostnet.Conn, r nl.Route) error {
	add := func() error { return hostnet.SendRoutes(conn, nl.Add, []nl.Route{r})[0] }
	err := add()
	if errors.Is(err, nl.ErrExists) {
		if err := deleteRoute(conn, r); err != nil {
			return err
		}
		err = add()
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.offLink, r.Dst)
	switch {
	case errors.Is(err, nl.ErrExists):
		return hostnet.RouteTaken(r.Dst, r.Metric)
	case !r.OnLink && (errors.Is(err, unix.ENETUNREACH) || errors.Is(err, unix.EHOSTUNREACH)):
		b.offLink[r.Dst] = r.Gateway
		return fmt.Errorf("the gateway is not on a link of this node: %w", err)
	}
	return err
}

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
	for events := []nl.Event{{Kind: nl.Overflow}}; err == nil; events, err = subscription.Receive(ctx) {
		if slices.ContainsFunc(events, b.concerns) {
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

// concerns includes changes that the kernel does not announce: a link that goes down or loses an address loses routes.
// While the device or the underlay is missing, any link may become it.
func (b *backend) concerns(e nl.Event) bool {
	device, underlay := int(b.kernel.device.Load()), int(b.kernel.underlay.Load())
	if b.onDevice(e) {
		return e.Kind != nl.NeighEvent // which a device that resolves addresses has all the time
	}
	switch e.Kind {
	case nl.LinkEvent, nl.AddrEvent:
		return e.Link == underlay || underlay == 0 || device == 0 && b.config.Device != nil
	case nl.NetconfEvent:
		return e.Link < 0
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
