package hostnet

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/reconcile"
)

// TakesRemote reports whether the kernel prefers a foreign route of the main table to the backend's route for another
// node's pods: the longest prefix wins, then the lowest metric. metric is that of a backend's route to r.Dst.
func (p *PodIndex) TakesRemote(r *nl.Route, metric int) bool {
	cidr := p.routedCIDR(r.Dst)
	return cidr.IsValid() && (r.Dst != cidr || r.Metric <= metric)
}

// TakesLocal reports whether the kernel prefers a foreign route of the main table to the subnet of this node's pods.
// Routes to single pods that other plugins have attached are correct; they use a link of their own.
func (p *PodIndex) TakesLocal(r *nl.Route, underlay int) bool {
	const subnetMetric = 256 // of IPv6 routes that the kernel adds for an address
	cidr := p.localCIDR(r.Dst)
	if !cidr.IsValid() {
		return false
	}

	away := r.Type != unix.RTN_UNICAST || r.Gateway.IsValid() || r.Link == underlay
	if r.Dst != cidr {
		return away || !r.Dst.IsSingleIP()
	}

	wins := r.Metric == 0 || (cidr.Addr().Is6() && r.Metric < subnetMetric)
	return away && wins && r.Protocol != unix.RTPROT_KERNEL
}

// A conflict is a foreign route that takes packets for pods. It stands for all such routes with its link and table,
// because another overlay may have left one for each node.
type conflict struct {
	route nl.Route
	more  int          // number of further routes
	cidr  netip.Prefix // a Pod CIDR that loses packets
	rule  int          // priority of the rule that selects the route's table, unless that is the main table
}

func addConflict(all []conflict, c conflict) []conflict {
	for i, have := range all {
		if have.route.Link == c.route.Link && have.route.Table == c.route.Table {
			all[i].more++
			return all
		}
	}
	return append(all, c)
}

// finding explains the conflict to the operator. Code and fix depend on whether the route is in a policy routing
// table, duplicates the route to a Pod CIDR, or only overlaps it.
func (c conflict) finding(conn Reader, pods *PodIndex) reconcile.Finding {
	code, fix := codes.ConflictingRoute, "assign the node another Pod CIDR"
	switch {
	case c.route.Table != unix.RT_TABLE_MAIN:
		code = codes.PolicyRoute
		fix = fmt.Sprintf("add a routing rule that looks up the main table first for the cluster's whole pod range; "+
			`for that node alone, run "ip rule add to %v lookup main priority %d"`, c.cidr, max(c.rule-1, 1))
	case c.route.Dst == c.cidr && c.route.Gateway.IsValid():
		code = codes.DuplicateRoute
	}

	route := describeRoute(conn, c.route)
	if c.more > 0 {
		route += fmt.Sprintf(" and %d more like it", c.more)
	}

	return reconcile.Finding{
		Code: code, Subject: c.route.Dst.String(),
		Message: fmt.Sprintf("route %s: belongs to another program, and overrides our route to %v, the pods of node %q",
			route, c.cidr, pods.Owner(c.cidr)),
		Fix: "delete it if it is a leftover, or " + fix,
	}
}

// describeRoute returns a route in the format of ip-route(8).
func describeRoute(conn Reader, r nl.Route) string {
	kinds := map[int]string{
		unix.RTN_BLACKHOLE: "blackhole ", unix.RTN_UNREACHABLE: "unreachable ", unix.RTN_PROHIBIT: "prohibit ",
	}

	s := kinds[r.Type] + r.Dst.String()
	if r.Gateway.IsValid() {
		s += " via " + r.Gateway.String()
	}
	if link, err := conn.BriefLinkByIndex(r.Link); r.Link != 0 && err == nil {
		s += " dev " + link.Attrs().Name
	}
	if r.Table != unix.RT_TABLE_MAIN {
		s += fmt.Sprintf(" table %d", r.Table)
	}
	return s
}

// Conflicts holds the foreign routes that diverted pod traffic at the last update. The zero value is empty. It is safe
// for concurrent use.
type Conflicts struct {
	mu       sync.Mutex
	findings reconcile.Findings
	links    []int // indexes of the links that those routes use
}

// A RouteFilter reports whether a route outside the main table conflicts with a Pod CIDR.
type RouteFilter func(r *nl.Route, cidr netip.Prefix) bool

// AnyRoute is the [RouteFilter] of a backend that uses only the main table.
func AnyRoute(*nl.Route, netip.Prefix) bool { return true }

// Update records the conflicting routes that the caller has found in the main table, and reads those that routing
// rules select. It ignores errors, because the next observation repeats it.
func (c *Conflicts) Update(conn Reader, pods *PodIndex, ofMain []nl.Route, foreign RouteFilter) {
	var all []conflict
	for _, r := range ofMain {
		all = addConflict(all, conflict{route: r, cidr: cmp.Or(pods.routedCIDR(r.Dst), pods.localCIDR(r.Dst))})
	}
	for _, everywhere := range []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()} {
		rules := ruleWalk{conn: conn, pods: pods, foreign: foreign, everywhere: netip.PrefixFrom(everywhere, 0)}
		all = append(all, rules.conflicts()...)
	}

	var findings reconcile.Findings
	var links []int
	for _, found := range all {
		findings = append(findings, found.finding(conn, pods))
		links = append(links, found.route.Link)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.findings, c.links = findings, links
}

// Findings returns the result of the last update.
func (c *Conflicts) Findings() reconcile.Findings {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.findings)
}

// Outdated reports whether an event calls for an update. The events caused by starting a pod don't.
func (c *Conflicts) Outdated(e nl.Event, pods *PodIndex, underlay int) bool {
	switch e.Kind {
	case nl.Overflow, nl.RuleEvent:
		return true
	case nl.LinkEvent, nl.AddrEvent: // the kernel silently deletes routes along with their link or address
		return c.usesLink(e.Link)
	case nl.RouteEvent:
		if pods.Affected(e.Dst) {
			return true
		}
		away := e.Link == underlay || e.Link == 0 // 0: over several links, or none
		return away && (e.OtherTable || pods.localCIDR(e.Dst).IsValid())
	}
	return false
}

func (c *Conflicts) usesLink(link int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Contains(c.links, link)
}

// A ruleWalk follows the routing rules of one family up to the main table, which has the backend's routes.
type ruleWalk struct {
	conn       Reader
	pods       *PodIndex
	foreign    RouteFilter
	everywhere netip.Prefix   // all addresses of the family
	settled    []netip.Prefix // destinations that an earlier rule looks up in the main table
}

// conflicts returns the routes of other tables that take packets for pods of other nodes. Tailscale and policy routing
// add such routes. Rules for only some packets, such as marked ones, are ignored.
func (w *ruleWalk) conflicts() (found []conflict) {
	longest := w.pods.longestPrefix(w.everywhere.Addr())
	if longest == 0 {
		return nil
	}

	rules, err := w.conn.Rules(familyOf(w.everywhere.Addr()))
	if err != nil {
		return nil
	}

	for _, rule := range rules {
		to := w.selector(rule.Dst)
		switch {
		case rule.Table == unix.RT_TABLE_LOCAL || rule.Table == unix.RT_TABLE_UNSPEC || !w.appliesToPods(rule):
		case rule.Table != unix.RT_TABLE_MAIN:
			found = append(found, w.inTable(rule)...)
		case to.Bits() == 0 && !suppresses(rule, longest):
			return found // the main table answers for all Pod CIDRs, so later rules don't matter
		default:
			w.settled = append(w.settled, to)
		}
	}
	return found
}

// selector converts a rule's "from" or "to" prefix. A missing one matches all addresses.
func (w *ruleWalk) selector(n *net.IPNet) netip.Prefix { return cmp.Or(inet.Prefix(n), w.everywhere) }

// appliesToPods reports whether a rule matches this node's pod traffic in general, not just certain ports or marks.
func (w *ruleWalk) appliesToPods(r netlink.Rule) bool {
	if r.IifName != "" || r.OifName != "" || r.Dport != nil || r.Sport != nil || r.IPProto != 0 || r.UIDRange != nil ||
		r.Tos != 0 || r.TunID != 0 {
		return false
	}

	if r.Invert { // "not fwmark 1" applies to nearly all packets
		return r.Mark != 0 && r.Src == nil && r.Dst == nil
	}
	return r.Mark == 0 && slices.ContainsFunc(w.pods.Self().PodCIDRs, w.selector(r.Src).Overlaps)
}

// suppresses reports whether a rule ignores routes with a prefix of this length.
func suppresses(r netlink.Rule, bits int) bool { return r.SuppressPrefixlen >= bits }

// inTable returns the conflicting routes of a rule's table.
func (w *ruleWalk) inTable(rule netlink.Rule) (found []conflict) {
	to := w.selector(rule.Dst)
	err := w.conn.EachRoute(familyOf(to.Addr()), rule.Table, func(r *nl.Route) {
		if r.Type == unix.RTN_THROW || suppresses(rule, r.Dst.Bits()) || !r.Dst.Overlaps(to) {
			return
		}

		cidr := w.pods.lowestIn(r.Dst, func(cidr netip.Prefix) bool {
			return cidr.Overlaps(to) && !inet.AnyCovers(w.settled, cidr) && w.foreign(r, cidr)
		})
		if cidr.IsValid() {
			found = addConflict(found, conflict{route: *r, cidr: cidr, rule: rule.Priority})
		}
	})
	if err != nil {
		return nil
	}
	return found
}
