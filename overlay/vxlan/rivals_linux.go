package vxlan

import (
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// beaten reports whether the kernel prefers a foreign route of the main table to the backend's
// route: the longest prefix wins, then the lowest metric.
func (p *pods) beaten(by *nl.Route) bool {
	cidr, ok := p.around(by.Dst)
	return ok && (by.Dst.Bits() > cidr.Bits() || by.Metric <= Metric(cidr))
}

// beatenAtHome reports whether pods of this node lose packets because of a route of
// the main table, which the kernel prefers to the subnet of their bridge. Routes to single pods
// that other plugins have attached are correct; they use a link of their own.
func (p *pods) beatenAtHome(r *nl.Route, underlay int) bool {
	const subnetMetric = 256 // of IPv6 routes that the kernel adds for an address
	cidr := p.atHome(r.Dst)
	if !cidr.IsValid() {
		return false
	}
	away := r.Type != unix.RTN_UNICAST || r.Gateway.IsValid() || r.Link == underlay
	if r.Dst == cidr {
		return away && r.Protocol != unix.RTPROT_KERNEL && (r.Metric == 0 || cidr.Addr().Is6() && r.Metric < subnetMetric)
	}
	return away || !r.Dst.IsSingleIP()
}

// compete records foreign routes to pods. It ignores errors, because the next observation
// repeats it.
func (k *kernel) compete(conn netConn, foreign []nl.Route) {
	pods := k.pods
	var rivals []rival
	for _, r := range foreign {
		cidr, ok := pods.around(r.Dst)
		if !ok {
			cidr = pods.atHome(r.Dst)
		}
		rivals = addRival(rivals, r, cidr, "")
	}
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		rivals = append(rivals, detours(conn, pods, family)...)
	}
	for i := range rivals {
		rivals[i].name(conn, pods)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.rivals = rivals
}

// competing reports whether a rival uses the link.
func (k *kernel) competing(link int) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.ContainsFunc(k.rivals, func(r rival) bool { return r.link == link })
}

// addRival adds a route to the count of the first route with the same link and table: another
// overlay may have left a route for each node.
func addRival(rivals []rival, r nl.Route, taken netip.Prefix, fix string) []rival {
	for i, have := range rivals {
		if have.link == r.Link && have.table == r.Table {
			rivals[i].more++
			return rivals
		}
	}
	return append(rivals, rival{route: describeForeign(r), link: r.Link, table: r.Table, taken: taken, fix: fix})
}

// describeForeign returns the route in the format of ip-route(8), without the link.
func describeForeign(r nl.Route) string {
	s := r.Dst.String()
	if kind := map[int]string{
		unix.RTN_BLACKHOLE: "blackhole", unix.RTN_UNREACHABLE: "unreachable", unix.RTN_PROHIBIT: "prohibit",
	}[r.Type]; kind != "" {
		s = kind + " " + s
	}
	return with(s, r.Gateway.IsValid(), fmt.Sprintf("via %v", r.Gateway))
}

// name adds names to a rival.
func (r *rival) name(conn netConn, pods *pods) {
	r.node = pods.owner(r.taken)
	if l, err := conn.LinkByIndex(r.link); r.link != 0 && err == nil {
		r.route += " dev " + l.Attrs().Name
	}
	r.route = with(r.route, r.table != unix.RT_TABLE_MAIN, fmt.Sprintf("table %d", r.table))
}

// warnings returns the warnings of [Backend.Warnings], without the filters.
func (k *kernel) warnings() (found []string) {
	if conn, err := k.connect(); err == nil {
		found = k.underlayWarnings(conn)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, r := range k.rivals {
		found = append(found, r.String())
	}
	return found
}

// detours returns routes of other tables that routing rules select before the main table, which
// has the backend's routes. Tailscale and policy routing add such routes. Rules for only some
// packets, such as marked packets, are ignored.
func detours(conn netConn, pods *pods, family int) (rivals []rival) {
	longest := pods.longest(family == netlink.FAMILY_V4)
	if longest == 0 {
		return nil
	}
	rules, err := conn.Rules(family)
	if err != nil {
		return nil
	}
	var settled []netip.Prefix // destinations that an earlier rule looks up in the main table
	for _, rule := range rules {
		to := prefixOf(rule.Dst, family)
		switch {
		case rule.Table == unix.RT_TABLE_LOCAL || rule.Table == unix.RT_TABLE_UNSPEC || !general(rule, pods):
		case rule.Table != unix.RT_TABLE_MAIN:
			rivals = append(rivals, detour(conn, pods, rule, to, settled)...)
		case to.Bits() == 0 && !suppresses(rule, longest):
			return rivals
		default:
			settled = append(settled, to)
		}
	}
	return rivals
}

// general reports whether a rule applies to packets of the node's pods with any content.
func general(r netlink.Rule, pods *pods) bool {
	if r.IifName != "" || r.OifName != "" || r.Dport != nil || r.Sport != nil || r.IPProto != 0 || r.UIDRange != nil ||
		r.Tos != 0 || r.TunID != 0 {
		return false
	}
	if r.Invert { // "not fwmark 1" applies to nearly all packets
		return r.Mark != 0 && r.Src == nil && r.Dst == nil
	}
	from := prefixOf(r.Src, r.Family)
	return r.Mark == 0 && (r.Src == nil || slices.ContainsFunc(pods.own().PodCIDRs, from.Overlaps))
}

// suppresses reports whether a rule ignores routes with a prefix of this length.
func suppresses(r netlink.Rule, bits int) bool { return r.SuppressPrefixlen >= bits }

// detour returns the routes of a rule's table that redirect packets for pods of other nodes.
func detour(conn netConn, pods *pods, rule netlink.Rule, to netip.Prefix, settled []netip.Prefix) (rivals []rival) {
	family := netlink.FAMILY_V6
	if to.Addr().Is4() {
		family = netlink.FAMILY_V4
	}
	err := conn.EachRoute(family, rule.Table, func(r *nl.Route) {
		if r.Type == unix.RTN_THROW || suppresses(rule, r.Dst.Bits()) || !r.Dst.Overlaps(to) {
			return
		}
		if cidr, ok := pods.overlapping(r.Dst, to, settled); ok {
			rivals = addRival(rivals, *r, cidr,
				fmt.Sprintf("have the main table asked first, as by \"ip rule add to %v lookup main priority %d\"",
					cidr, max(rule.Priority-1, 1)))
		}
	})
	if err != nil {
		return nil
	}
	return rivals
}

// prefixOf returns the prefix of a rule, which covers all addresses by default.
func prefixOf(n *net.IPNet, family int) netip.Prefix {
	switch {
	case n != nil:
		bits, _ := n.Mask.Size()
		return netip.PrefixFrom(addrOf(n.IP), bits)
	case family == netlink.FAMILY_V4:
		return netip.PrefixFrom(netip.IPv4Unspecified(), 0)
	}
	return netip.PrefixFrom(netip.IPv6Unspecified(), 0)
}
