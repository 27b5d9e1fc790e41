package hostnet

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/codes"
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

	away := leadsAway(r, underlay)
	if r.Dst != cidr {
		return away || !r.Dst.IsSingleIP()
	}

	wins := r.Metric == 0 || (cidr.Addr().Is6() && r.Metric < subnetMetric)
	return away && wins && r.Protocol != unix.RTPROT_KERNEL
}

// leadsAway reports whether a route cannot end at a pod of this node.
func leadsAway(r *nl.Route, underlay int) bool {
	return r.Type != unix.RTN_UNICAST || r.Gateway.IsValid() || r.Link == underlay
}

// A conflict is a foreign route that takes packets for pods. It stands for all such routes with its link and table,
// because another overlay may have left one for each node.
type conflict struct {
	route nl.Route
	more  int          // number of further routes
	cidr  netip.Prefix // a Pod CIDR that loses packets
	rule  int          // priority of the rule that selects the route's table, unless that is the main table
	from  netip.Addr   // the node's address, if the route takes its packets for the node's own pods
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
			"for that node alone, run %q", c.exemption())
	case c.route.Dst == c.cidr && c.route.Gateway.IsValid():
		code = codes.DuplicateRoute
	}

	route := describeRoute(conn, c.route)
	if c.more > 0 {
		route += fmt.Sprintf(" and %d more like it", c.more)
	}

	if c.from.IsValid() { // the host needs the route, so deleting it is no fix
		return reconcile.Finding{
			Code: code, Subject: c.route.Dst.String(),
			Message: fmt.Sprintf("route %s: the routing rule with priority %d selects it for packets from %v to %v, "+
				"so this node's pods cannot connect to that address", route, c.rule, c.from, c.cidr),
			Fix: fmt.Sprintf("run %q, and add the same to the host's network configuration", c.exemption()),
		}
	}

	return reconcile.Finding{
		Code: code, Subject: c.route.Dst.String(),
		Message: fmt.Sprintf("route %s: belongs to another program, and overrides our route to %v, the pods of node %q",
			route, c.cidr, pods.Owner(c.cidr)),
		Fix: "delete it if it is a leftover, or " + fix,
	}
}

// exemption returns the command that keeps the packets for the Pod CIDR out of the route's table.
func (c conflict) exemption() string {
	ip := "ip"
	if c.cidr.Addr().Is6() {
		ip = "ip -6"
	}

	if c.rule == 0 { // a new rule cannot precede this one
		return fmt.Sprintf("%s route add throw %v table %d", ip, c.cidr, c.route.Table)
	}
	return fmt.Sprintf("%s rule add to %v lookup main priority %d", ip, c.cidr, c.rule-1)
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
		all = append(all, rules.allConflicts()...)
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
