package netif

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// routeAttempts is the number of attempts of AddRoutes when an equal route is added or
// deleted between two of its steps.
const routeAttempts = 3

// AddRoutes adds routes through the interface, which must be up and have its
// addresses. A gateway outside the subnets of those addresses is assumed to be on the
// link.
//
// An existing route of the interface stays if it is equal ([Route.Equal]) to the wanted
// route. An existing route that differs in the gateway or another field, or belongs to
// another interface, is an error of type [*RouteConflict]. An IPv6 route that would never
// be used, because the kernel has its own route to the same subnet, is a conflict as for
// IPv4; set a Priority to add it anyway. An invalid route is an [*InvalidRoute]. When
// AddRoutes fails, it removes the routes that it added.
func (i Interface) AddRoutes(routes ...Route) error {
	return i.addRoutes(routes, false)
}

// AddRoutesBeside adds routes as [Interface.AddRoutes] does, but a conflict is not an
// error: packets take the new route if the kernel prefers it. For IPv4 the kernel always
// does. IPv6 packets are distributed among the routes through gateways, and keep using a
// route that the kernel created for a subnet.
func (i Interface) AddRoutesBeside(routes ...Route) error {
	return i.addRoutes(routes, true)
}

// addRoutes adds all routes or none. With beside, a conflicting route is not an error.
func (i Interface) addRoutes(routes []Route, beside bool) error {
	link, subnets, err := i.prepareRoutes(routes)
	if err != nil {
		return err
	}

	var done undoSteps
	tables := routeTables{}
	for _, route := range routes {
		r := kernelRoute(route, link.Attrs().Index, subnets)
		var isNew bool
		if isNew, err = i.in.addRoute(route, r, beside, tables); err != nil {
			err = nameLink(err, route, i.Name())
			break
		}
		if isNew {
			done = append(done, func(n *Namespace) error { return n.conn.DelRoute(r) })
		}
	}

	return i.in.commitOrRollBack("routes of "+i.Name(), done, err)
}

// prepareRoutes validates new routes, and returns the interface with its subnets.
func (i Interface) prepareRoutes(routes []Route) (netlink.Link, []netip.Prefix, error) {
	if err := i.in.checkOpen(); err != nil {
		return nil, nil, err
	}
	for _, route := range routes {
		if err := route.Validate(); err != nil {
			return nil, nil, fmt.Errorf("add route to %q: %w", i.Name(), err)
		}
	}

	link, err := i.find()
	if err != nil {
		return nil, nil, err
	}
	subnets, err := i.in.addresses(link)
	return link, subnets, err
}

// DeleteRoutes deletes the routes through the interface that equal ([Route.Equal]) the
// given routes, even if another program added them. It succeeds when the routes or the
// interface do not exist. Routes that differ in any field stay, and so do the kernel's own
// routes for an address.
func (i Interface) DeleteRoutes(routes ...Route) error {
	if err := i.in.checkOpen(); err != nil {
		return err
	}
	if len(routes) == 0 {
		return nil
	}

	link, err := i.find()
	if err != nil {
		return unlessGone(err)
	}
	has, err := i.in.routesThrough(link)
	if err != nil {
		return err
	}

	if err := i.saveForUndo(); err != nil {
		return err
	}

	var errs []error
	byDst := indexRoutes(has)
	for _, route := range routes {
		for _, h := range byDst[route.Dst] {
			if h.Protocol != unix.RTPROT_KERNEL && isRoute(h, link.Attrs().Index, route) {
				r := kernelRoute(route, h.LinkIndex, nil)
				r.Protocol = h.Protocol
				errs = append(errs, nameLink(i.in.conn.DelRoute(r), route, i.Name()))
			}
		}
	}
	return errors.Join(errs...)
}

// Routes returns the routes through the interface, of all tables and both families, in
// the form that AddRoutes takes: fields with their default value are zero. The result
// includes the routes that the kernel created for the addresses. It does not include
// routes with several next hops, or routes to the namespace's own and to multicast
// addresses.
func (i Interface) Routes() ([]Route, error) {
	link, err := i.find()
	if err != nil {
		return nil, err
	}
	has, err := i.in.routesThrough(link)
	if err != nil {
		return nil, err
	}

	var routes []Route
	for k := range has {
		if h := &has[k]; h.LinkIndex == link.Attrs().Index && isPlainRoute(h) && h.Table != unix.RT_TABLE_LOCAL {
			routes = append(routes, routeOf(h))
		}
	}

	if len(routes) == 0 { // the dump is also empty if the interface is gone
		_, err = i.Link()
	}
	return routes, err
}

// A routeIndex has routes by their destination.
type routeIndex map[netip.Prefix][]*netlink.Route

func indexRoutes(routes []netlink.Route) routeIndex {
	byDst := make(routeIndex, len(routes))
	for i := range routes {
		byDst.add(&routes[i])
	}
	return byDst
}

func (x routeIndex) add(r *netlink.Route) {
	dst := routeDst(*r)
	x[dst] = append(x[dst], r)
}

// routeTables has the tables that one call has read, with the routes that it has added since.
type routeTables map[tableID]routeIndex

type tableID struct{ family, number int }

// addRoute reports whether it added the route; false if an equal route exists.
func (n *Namespace) addRoute(route Route, r *netlink.Route, beside bool, tables routeTables) (added bool, err error) {
	if beside {
		err := n.conn.AddRouteBeside(r)
		if errors.Is(err, nl.ErrExists) { // an identical route
			return false, nil
		}
		return err == nil, err
	}

	// The kernel refuses an IPv4 route that exists or has a conflict, so only an error needs a look at the table.
	id := tableID{familyOf(route.Dst), r.Table}
	if tables[id] == nil && id.family == unix.AF_INET && n.conn.AddRoute(r) == nil {
		return true, nil
	}

	for range routeAttempts {
		if tables[id] == nil {
			has, err := n.conn.Routes(&netlink.Route{Table: id.number}, netlink.RT_FILTER_TABLE, id.family)
			if err != nil {
				return false, err
			}
			tables[id] = indexRoutes(has)
		}

		if exists, conflict := n.inspectRoute(route, r, tables[id][route.Dst]); exists || conflict != nil {
			return false, conflict
		}
		if err = n.conn.AddRoute(r); err == nil {
			tables[id].add(r)
			return true, nil
		}
		if !errors.Is(err, nl.ErrExists) {
			return false, err
		}
		delete(tables, id) // another program has changed it
	}
	return false, err
}

// inspectRoute reports whether an equal route is among the existing ones to its destination; a conflicting route is an
// error of type [*RouteConflict].
func (n *Namespace) inspectRoute(route Route, r *netlink.Route, has []*netlink.Route) (exists bool, conflict error) {
	for _, h := range has {
		if isRoute(h, r.LinkIndex, route) {
			return true, nil
		}
		if conflict == nil && conflictsWith(h, r, route) {
			conflict = n.conflictError(route, h)
		}
	}
	return false, conflict
}

func (n *Namespace) conflictError(route Route, h *netlink.Route) error {
	c := &RouteConflict{Route: route, Has: routeOf(h), Kind: routeKind(h)}
	if link, err := n.LinkByIndex(h.LinkIndex); err == nil && h.LinkIndex != 0 {
		c.Link = link.Name
	}
	return c
}

// routesThrough returns the routes of all tables through an interface. It lets the kernel filter the dump, because a
// node has a route to every other node.
func (n *Namespace) routesThrough(link netlink.Link) ([]netlink.Route, error) {
	filter := &netlink.Route{Table: unix.RT_TABLE_UNSPEC, LinkIndex: link.Attrs().Index}
	routes, err := n.conn.Routes(filter, netlink.RT_FILTER_TABLE|netlink.RT_FILTER_OIF, unix.AF_UNSPEC)
	return routes, unlessGone(err)
}

// nameLink rewrites a netlink error so that it shows the interface's name instead of its index.
func nameLink(err error, route Route, name string) error {
	var failed *nl.Error
	if errors.As(err, &failed) {
		return &nl.Error{Op: failed.Op, Object: fmt.Sprintf("%s dev %s", route, name), Err: failed.Err}
	}
	return err
}

// kernelRoute returns the route in the form for the kernel, with all fields that
// distinguish it from other routes in a deletion.
func kernelRoute(route Route, index int, subnets []netip.Prefix) *netlink.Route {
	e := route.explicit()
	r := &netlink.Route{
		LinkIndex: index,
		Dst:       inet.IPNet(route.Dst),
		MTU:       route.MTU,
		AdvMSS:    route.AdvMSS,
		Priority:  e.priority,
		Table:     e.table,
		Scope:     netlink.Scope(e.scope),
		Protocol:  unix.RTPROT_BOOT,
		Type:      unix.RTN_UNICAST,
	}

	if route.hasGateway() {
		r.Gw = route.Via.AsSlice()
		if !onLink(route.Via, subnets) {
			r.SetFlag(netlink.FLAG_ONLINK)
		}
	}
	return r
}

// onLink reports whether a gateway is in one of the interface's subnets. An IPv6 link-local gateway always is.
// An IPv4 interface has the link-local subnet only after it was given such an address.
func onLink(addr netip.Addr, subnets []netip.Prefix) bool {
	contains := func(subnet netip.Prefix) bool { return subnet.Contains(addr) }
	return (addr.Is6() && addr.IsLinkLocalUnicast()) || slices.ContainsFunc(subnets, contains)
}

// routeOf is the reverse of kernelRoute, without defaults.
func routeOf(h *netlink.Route) Route {
	route := Route{Dst: routeDst(*h), MTU: h.MTU, AdvMSS: h.AdvMSS, Priority: h.Priority}
	gateway := h.Gw
	if via, ok := h.Via.(*netlink.Via); ok { // of the other family
		gateway = via.Addr
	}
	route.Via, _ = netip.AddrFromSlice(gateway)

	usual := route.explicit()
	if h.Table != usual.table {
		route.Table = &h.Table
	}
	if scope := int(h.Scope); route.Dst.Addr().Is4() && scope != usual.scope {
		route.Scope = &scope
	}
	if route.Dst.Addr().Is6() && route.Priority == ipv6Priority {
		route.Priority = 0
	}
	return route
}

// isRoute reports whether h is the route through that interface.
func isRoute(h *netlink.Route, index int, route Route) bool {
	return h.LinkIndex == index && isPlainRoute(h) && routeOf(h).Equal(route)
}

// isPlainRoute reports whether [Route] can express h.
func isPlainRoute(h *netlink.Route) bool { return routeKind(h) == "" && h.Tos == 0 }

// routeKind returns the value for [RouteConflict].Kind, which is empty for a unicast route through one interface.
func routeKind(h *netlink.Route) string {
	if len(h.MultiPath) > 0 {
		return "multipath"
	}

	name, known := map[int]string{
		unix.RTN_UNICAST: "", unix.RTN_LOCAL: "local", unix.RTN_BLACKHOLE: "blackhole",
		unix.RTN_UNREACHABLE: "unreachable", unix.RTN_PROHIBIT: "prohibit", unix.RTN_THROW: "throw",
	}[h.Type]
	if !known {
		return fmt.Sprintf("type %d", h.Type)
	}
	return name
}

// conflictsWith reports whether h prevents the kernel from adding r, or from ever using it.
func conflictsWith(h, r *netlink.Route, route Route) bool {
	if routeDst(*h) != route.Dst || h.Table != r.Table || h.Tos != 0 {
		return false
	}
	return h.Priority == r.Priority || shadowsRoute(h, r, route)
}

// shadowsRoute reports whether h is a route that the kernel created for an IPv6 subnet and
// prefers to the new route because of its priority of 256. The kernel's IPv4 routes have
// priority 0 and exclude others. Every interface has the link-local subnet.
func shadowsRoute(h, r *netlink.Route, route Route) bool {
	if route.Dst.Addr().Is4() || h.Protocol != unix.RTPROT_KERNEL || route.Priority != 0 ||
		route.Dst.Addr().IsLinkLocalUnicast() {
		return false
	}
	return h.LinkIndex != r.LinkIndex || r.Gw != nil
}

// routeDst returns the destination of a route; the kernel omits the destination of a
// default route.
func routeDst(r netlink.Route) netip.Prefix {
	if p := inet.Prefix(r.Dst); p.IsValid() {
		return p
	}
	if r.Family == unix.AF_INET6 {
		return netip.PrefixFrom(netip.IPv6Unspecified(), 0)
	}
	return netip.PrefixFrom(netip.IPv4Unspecified(), 0)
}

func familyOf(p netip.Prefix) int {
	if p.Addr().Is6() {
		return unix.AF_INET6
	}
	return unix.AF_INET
}
