package hostnet

import (
	"errors"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// RouteConn is the part of [Conn] for [SendRoutes].
type RouteConn interface {
	WriteRoutes(nl.Op, []nl.Route) []error
	RouteFor(dst, src netip.Addr) (nl.Route, error)
	DemoteBroadcast(netip.Addr) error
}

// ThroughTunnel returns r as a route through a tunnel device.
//
// A route to a tunnel IP itself loses its gateway. The kernel accepts a gateway only if it reaches it without another
// one, so other programs could no longer add their routes via that IP.
func ThroughTunnel(r nl.Route, device int) nl.Route {
	r.Link = device
	if r.Dst == HostPrefix(r.Gateway) {
		r.Gateway, r.LinkScope = netip.Addr{}, true
	} else {
		r.OnLink = true
	}
	return r
}

// NextHop returns a route's gateway, which for a host route without one is its destination; see [ThroughTunnel].
func NextHop(r *nl.Route) netip.Addr {
	if !r.Gateway.IsValid() && r.Dst.IsSingleIP() {
		return r.Dst.Addr()
	}
	return r.Gateway
}

// SendRoutes adds or replaces routes to pods, and returns one result for each.
func SendRoutes(conn RouteConn, op nl.Op, routes []nl.Route) []error {
	errs := conn.WriteRoutes(op, routes)
	for i, err := range errs {
		if err != nil {
			errs[i] = retryRoute(conn, op, routes[i], err)
		}
	}
	return errs
}

// retryRoute repeats a write whose gateway or source the kernel has refused.
func retryRoute(conn RouteConn, op nl.Op, r nl.Route, err error) error {
	write := func(op nl.Op, r nl.Route) error { return conn.WriteRoutes(op, []nl.Route{r})[0] }

	switch {
	case !r.OnLink && r.Link != 0 && (errors.Is(err, unix.ENETUNREACH) || errors.Is(err, unix.EHOSTUNREACH)):
		r.OnLink = true // a direct peer in another subnet of the same link
		return write(op, r)
	case r.OnLink && r.Gateway.Is6() && errors.Is(err, unix.EINVAL):
		// Many kernels refuse an IPv6 gateway that they can reach over another link, even if only through the route that
		// we are replacing. A temporary host route puts the gateway on our link.
		hostRoute := nl.Route{Dst: netip.PrefixFrom(r.Gateway, 128), Link: r.Link, Metric: 1024, Protocol: r.Protocol}
		if addErr := write(nl.Add, hostRoute); addErr == nil || errors.Is(addErr, nl.ErrExists) {
			return errors.Join(write(op, r), write(nl.Delete, hostRoute))
		}
	case r.Src.Is4() && errors.Is(err, unix.EINVAL) && claimSource(conn, r.Src):
		return write(op, r)
	}
	return err
}

// claimSource tries to make the kernel accept the tunnel address as a route's source, and reports whether it now does;
// see [Conn.DemoteBroadcast].
func claimSource(conn RouteConn, addr netip.Addr) bool {
	found, err := conn.RouteFor(addr, addr)
	if err != nil || found.Type != unix.RTN_BROADCAST {
		return err == nil && found.Type == unix.RTN_LOCAL // already claimed for an earlier route of this batch
	}
	return conn.DemoteBroadcast(addr) == nil
}
