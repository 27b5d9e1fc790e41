package netif

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// MoveRoutes moves the routes through the interface from one table to another; 0 is the main table. A [Rule]
// then selects the packets that take them. The kernel's routes to the subnets of the addresses move, too.
// The route to fe80::/64 stays, and so do IPv4 routes with several next hops. A moved route loses its
// lifetime, and is added behind other routes to its destination.
//
// MoveRoutes succeeds if the first table does not have such routes. When it fails, it moves the routes back.
func (i Interface) MoveRoutes(from, to int) error {
	link, err := i.find()
	if err != nil {
		return err
	}
	if err := errors.Join(checkNumber("table", from), checkNumber("table", to)); err != nil {
		return fmt.Errorf("move routes of %q: %w", i.Name(), err)
	}

	from, to = cmp.Or(from, mainTable), cmp.Or(to, mainTable)
	if from == to {
		return nil
	}

	routes, err := i.in.replayableRoutes(link, from)
	if len(routes) == 0 && err == nil { // the dump is also empty if the interface is gone
		_, err = i.Link()
	}
	if err != nil {
		return err
	}

	done, err := i.in.moveRoutes(routes, to)
	return i.in.commitOrRollBack("routes of "+i.Name(), done, err)
}

// moveRoutes deletes only after it has added all routes, so that a retry completes an interrupted call.
func (n *Namespace) moveRoutes(routes []netlink.Route, table int) (done undoSteps, _ error) {
	for _, r := range routes {
		r.Table = table
		if err := n.conn.AppendRoute(&r); err == nil {
			done = append(done, func(n *Namespace) error { return n.conn.DelRoute(&r) })
		} else if !errors.Is(err, nl.ErrExists) {
			return done, err
		}
	}

	for _, r := range slices.Backward(routes) {
		if err := n.conn.DelRoute(&r); err != nil {
			return done, err
		}
		done = append(done, func(n *Namespace) error { return unlessExists(n.conn.AppendRoute(&r)) })
	}
	return done, nil
}

// replayableRoutes returns the routes of a table (0: of all tables) through the interface, ready to be added again.
// Direct routes come first, because they make the gateways reachable. The kernel merges the IPv6 default routes of
// two interfaces into one multipath route; the result has only this interface's next hop.
func (n *Namespace) replayableRoutes(link netlink.Link, table int) ([]netlink.Route, error) {
	index := link.Attrs().Index
	through := func(hop *netlink.NexthopInfo) bool { return hop.LinkIndex == index }
	has, err := n.conn.RoutesWhere(&netlink.Route{Table: table}, netlink.RT_FILTER_TABLE, unix.AF_UNSPEC,
		func(r netlink.Route) bool {
			dst := routeDst(r).Addr()
			ipv6LinkLocal := !dst.Is4() && dst.IsLinkLocalUnicast()
			if r.Type != unix.RTN_UNICAST || r.Table == unix.RT_TABLE_LOCAL || ipv6LinkLocal {
				return false
			}
			return r.LinkIndex == index || (dst.Is6() && slices.ContainsFunc(r.MultiPath, through))
		})

	var direct, others []netlink.Route
	for _, r := range has {
		for _, hop := range r.MultiPath {
			if through(hop) {
				one := r
				one.LinkIndex = index
				one.Gw = hop.Gw
				one.Flags = hop.Flags
				one.MultiPath = nil
				others = append(others, *routeRequest(one))
			}
		}
		switch {
		case len(r.MultiPath) > 0:
		case r.Gw == nil && r.Via == nil:
			direct = append(direct, *routeRequest(r))
		default:
			others = append(others, *routeRequest(r))
		}
	}
	return append(direct, others...), err
}

// routeRequest returns a dumped route without its status flags, which the kernel refuses in a request.
func routeRequest(r netlink.Route) *netlink.Route {
	r.Dst = inet.IPNet(routeDst(r))
	r.Flags &= unix.RTNH_F_ONLINK
	for _, hop := range r.MultiPath {
		hop.Flags &= unix.RTNH_F_ONLINK
	}
	return &r
}

// unlessExists drops the error for an object that exists already.
func unlessExists(err error) error {
	if errors.Is(err, nl.ErrExists) {
		return nil
	}
	return err
}
