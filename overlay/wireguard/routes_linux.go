package wireguard

import (
	"context"
	"errors"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// Both metrics are lower than overlay/vxlan's metrics, so that its leftovers do not carry unencrypted packets.
// The routes of a family share their next hop, so a common metric does not slow the kernel down.
const (
	routeMetric     = 500
	blackholeMetric = routeMetric + 1
)

// gatewayFor returns the gateway of the route to a Pod CIDR, which the device ignores. Only IPv6 needs one: without it,
// the kernel takes the route's first address for an anycast address, and sends it no ICMP errors, not even Packet Too
// Big. That address is the peer's tunnel address.
func gatewayFor(podCIDR netip.Prefix) netip.Addr {
	if podCIDR.Addr().Is4() {
		return netip.Addr{}
	}
	return netip.AddrFrom16([16]byte{0: 0xfe, 1: 0x80, 15: 1}) // fe80::1
}

func (k *kernel) owns(r *nl.Route, metric int) bool {
	return r.Protocol == k.config.RouteProtocol && r.Metric == metric && r.TOS == 0
}

// observeRoutes returns the backend's routes. It also records the foreign routes that the kernel prefers to them.
func (k *kernel) observeRoutes(context.Context) (map[netip.Prefix]route, error) {
	c, link, err := k.device()
	if err != nil {
		return nil, err
	}

	index, mtu := -1, 0 // no route matches a missing device
	if link != nil {
		index, mtu = link.Attrs().Index, link.Attrs().MTU
	}

	pods := k.wanted.podIndex()
	underlay := int(k.parent.Load())
	seen := map[netip.Prefix]route{}
	var conflicting []nl.Route
	foreign := func(r *nl.Route, _ netip.Prefix) bool { return r.Link != index && !k.owns(r, blackholeMetric) }
	err = hostnet.EachMainRoute(c, func(r *nl.Route) {
		if k.owns(r, routeMetric) {
			have := route{Src: r.Src, MTU: r.MTU, DeviceMTU: mtu}
			have.Flaws.add(r.Link != index || r.Type != unix.RTN_UNICAST, "not to the device")
			have.Flaws.add(r.Gateway != gatewayFor(r.Dst) || r.Encapsulated || r.Tuned, "with other settings")
			seen[r.Dst] = have
			return
		}

		if foreign(r, r.Dst) && (pods.TakesRemote(r, routeMetric) || pods.TakesLocal(r, underlay)) {
			conflicting = append(conflicting, *r)
		}
	})

	if !k.config.ReceiveOnly { // otherwise the routes of another backend are in use
		k.conflicts.Update(c, pods, conflicting, foreign)
	}
	return seen, hostnet.Partial(err)
}

// writeRoutes sets or removes the routes that lead Pod CIDRs to the device. Removal works without the device.
func (k *kernel) writeRoutes(_ context.Context, writes []reconcile.Write[netip.Prefix, route]) error {
	if writes[0].Op == reconcile.Remove {
		return sendRoutes(k, writes, routeMetric, func(*nl.Route, route) {})
	}

	c, link, err := k.requireDevice()
	if err != nil {
		return err
	}
	err = sendRoutes(k, writes, routeMetric, func(r *nl.Route, want route) {
		r.Link = link.Attrs().Index
		r.Gateway = gatewayFor(r.Dst)
		r.Src = want.Src
		r.MTU = want.onDevice(link.Attrs().MTU).MTU
	})

	// Older kernels may refuse the source because they take it for a broadcast address.
	for _, w := range writes {
		if w.Desired.Src.Is4() && errors.Is(w.Err, unix.EINVAL) {
			return errors.Join(err, c.DemoteBroadcast(w.Desired.Src)) // for the next attempt
		}
	}
	return err
}

func (k *kernel) observeBlackholes(context.Context) (map[netip.Prefix]blackhole, error) {
	c, err := k.connect()
	if err != nil {
		return nil, err
	}

	seen := map[netip.Prefix]blackhole{}
	err = hostnet.EachMainRoute(c, func(r *nl.Route) {
		if k.owns(r, blackholeMetric) {
			var have blackhole
			have.Flaws.add(r.Type != unix.RTN_BLACKHOLE, "of another type")
			seen[r.Dst] = have
		}
	})
	return seen, hostnet.Partial(err)
}

// writeBlackholes writes routes that drop silently. ICMP errors would abort connections that only need to wait.
func (k *kernel) writeBlackholes(_ context.Context, writes []reconcile.Write[netip.Prefix, blackhole]) error {
	return sendRoutes(k, writes, blackholeMetric, func(r *nl.Route, _ blackhole) { r.Type = unix.RTN_BLACKHOLE })
}

// sendRoutes replaces or deletes the routes with a metric.
func sendRoutes[V any](k *kernel,
	writes []reconcile.Write[netip.Prefix, V], metric int, fill func(*nl.Route, V),
) error {
	c, err := k.connect()
	if err != nil {
		return err
	}

	op := nl.Set
	if writes[0].Op == reconcile.Remove {
		op = nl.Delete
	}

	routes := make([]nl.Route, len(writes))
	for i, w := range writes {
		routes[i] = nl.Route{Dst: w.Key, Metric: metric, Protocol: k.config.RouteProtocol}
		fill(&routes[i], w.Desired)
	}

	for i, err := range c.WriteRoutes(op, routes) {
		writes[i].Err = err
	}
	return nil
}
