package nl

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// kernelFilters are the filters that the kernel itself applies to a route dump, under
// strict checking. It refuses all others.
const kernelFilters = netlink.RT_FILTER_TABLE | netlink.RT_FILTER_PROTOCOL |
	netlink.RT_FILTER_TYPE | netlink.RT_FILTER_OIF

// Routes returns the routes of a family (netlink.FAMILY_V4, FAMILY_V6, or FAMILY_ALL for
// both) whose fields named in mask (netlink.RT_FILTER_…) equal the fields of filter.
// Without RT_FILTER_TABLE it searches only the main table; with it, table 0 means all
// tables. See [ErrPartial].
func (c *Conn) Routes(filter *netlink.Route, mask uint64, family int) ([]netlink.Route, error) {
	return c.RoutesWhere(filter, mask, family, func(netlink.Route) bool { return true })
}

// RoutesWhere is like Routes, but returns only the routes for which keep returns true. It
// does not store the other routes in memory: a host may have a million routes.
func (c *Conn) RoutesWhere(filter *netlink.Route, mask uint64, family int,
	keep func(netlink.Route) bool,
) ([]netlink.Route, error) {
	if family == netlink.FAMILY_ALL {
		v4, err4 := c.RoutesWhere(filter, mask, netlink.FAMILY_V4, keep)
		v6, err6 := c.RoutesWhere(filter, mask, netlink.FAMILY_V6, keep)
		return append(v4, v6...), errors.Join(err4, err6)
	}

	if filter == nil {
		filter, mask = &netlink.Route{}, 0
	}
	want := *filter
	inKernel := mask&^kernelFilters == 0
	if inKernel {
		want = strictFilter(filter, mask)
		mask |= netlink.RT_FILTER_TABLE
	}

	return dump(c, "list", "routes", func() ([]netlink.Route, error) {
		handle := c.plain
		if inKernel {
			handle = c.strictHandle()
		}

		var routes []netlink.Route
		err := handle.RouteListFilteredIter(family, &want, mask, func(r netlink.Route) bool {
			if keep(r) {
				routes = append(routes, r)
			}
			return true
		})
		if errors.Is(err, unix.ENOENT) { // the table does not exist (IPv4)
			return nil, nil
		}
		return routes, err
	})
}

// strictFilter returns only the fields in mask: the request would contain other fields,
// too, and the kernel would refuse it.
func strictFilter(filter *netlink.Route, mask uint64) netlink.Route {
	want := netlink.Route{Table: unix.RT_TABLE_MAIN}
	if mask&netlink.RT_FILTER_TABLE != 0 {
		want.Table = filter.Table
	}
	if mask&netlink.RT_FILTER_PROTOCOL != 0 {
		want.Protocol = filter.Protocol
	}
	if mask&netlink.RT_FILTER_TYPE != 0 {
		want.Type = filter.Type
	}
	if mask&netlink.RT_FILTER_OIF != 0 {
		want.LinkIndex = filter.LinkIndex
	}
	return want
}

// RouteTo returns the route that packets to an address take.
func (c *Conn) RouteTo(addr netip.Addr) ([]netlink.Route, error) {
	return dump(c, "look up", "route to "+addr.String(), func() ([]netlink.Route, error) {
		return c.plain.RouteGet(addr.AsSlice())
	})
}

// BriefRouteTo is [Conn.RouteTo] for callers that poll: it takes a fraction of the time.
func (c *Conn) BriefRouteTo(addr netip.Addr) (r Route, err error) {
	err = c.exchange(func() (err error) {
		if !addr.IsValid() { // the kernel would look up the unspecified address
			return ErrNotFound
		}
		r, err = c.raw.getRoute(addr.Unmap(), netip.Addr{}, 0)
		return err
	})
	if err != nil {
		return Route{}, &Error{Op: "look up", Object: "route to " + addr.String(), Err: err}
	}
	return r, nil
}

// EachMainRoute is [Bulk.EachRoute] for the main table in both families. It repeats an interrupted dump, so take may
// see a route again. take must not use c.
func (c *Conn) EachMainRoute(take func(*Route)) error {
	var errs []error
	for _, family := range []int{unix.AF_INET, unix.AF_INET6} {
		_, err := dump(c, "list", "routes", func() ([]Route, error) {
			return nil, c.raw.scanRoutes(family, unix.RT_TABLE_MAIN, take)
		})
		if !absent(err) { // a missing table is empty
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// AddRoute adds a route. If a route with the same destination, table, type of service and
// metric exists, the error matches [ErrExists].
func (c *Conn) AddRoute(r *netlink.Route) error {
	return c.write("add route", describeRoute(r), func() error { return c.plain.RouteAdd(r) })
}

// AddRouteBeside adds a route even if others with the same destination, table, type of
// service and metric exist. The kernel prefers a new IPv4 route to them; it distributes
// IPv6 packets among all routes with a gateway. If an identical route exists, the error
// matches [ErrExists].
func (c *Conn) AddRouteBeside(r *netlink.Route) error {
	return c.write("add route", describeRoute(r), func() error { return c.plain.RouteAddEcmp(r) })
}

// AppendRoute is [Conn.AddRouteBeside], but the kernel prefers the existing IPv4 routes to the new one.
func (c *Conn) AppendRoute(r *netlink.Route) error {
	return c.write("add route", describeRoute(r), func() error { return c.plain.RouteAppend(r) })
}

// ReplaceRoute adds a route and replaces the route with the same destination, table, type
// of service and metric, whoever owns that route, or adds it beside the other routes.
func (c *Conn) ReplaceRoute(r *netlink.Route) error {
	return c.write("set route", describeRoute(r), func() error { return c.plain.RouteReplace(r) })
}

// DelRoute deletes the first route that matches the non-zero fields of r; set the protocol
// and the metric to identify the owner. An absent route is not an error.
func (c *Conn) DelRoute(r *netlink.Route) error {
	return c.del("delete route", describeRoute(r), func() error { return c.plain.RouteDel(r) })
}

func describeRoute(r *netlink.Route) string {
	var b strings.Builder
	if r.Dst != nil {
		b.WriteString(r.Dst.String())
	} else {
		b.WriteString("default")
	}
	if r.Gw != nil {
		fmt.Fprintf(&b, " via %s", r.Gw)
	}
	if r.LinkIndex != 0 {
		fmt.Fprintf(&b, " dev #%d", r.LinkIndex)
	}
	if r.Priority != 0 {
		fmt.Fprintf(&b, " metric %d", r.Priority)
	}
	if r.Table != 0 && r.Table != unix.RT_TABLE_MAIN {
		fmt.Fprintf(&b, " table %d", r.Table)
	}
	return b.String()
}

// Rules returns the routing rules of a family; see [ErrPartial].
func (c *Conn) Rules(family int) ([]netlink.Rule, error) {
	return dump(c, "list", "rules", func() ([]netlink.Rule, error) { return c.plain.RuleList(family) })
}

// AddRule adds a routing rule, which errors call name. If it exists, the error matches [ErrExists].
func (c *Conn) AddRule(r *netlink.Rule, name string) error {
	return c.write("add rule", name, func() error { return c.plain.RuleAdd(r) })
}

// DelRule deletes the first rule that matches the fields that r sets. An absent rule is not an error.
func (c *Conn) DelRule(r *netlink.Rule, name string) error {
	return c.del("delete rule", name, func() error { return c.plain.RuleDel(r) })
}
