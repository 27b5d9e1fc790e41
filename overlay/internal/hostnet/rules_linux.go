package hostnet

import (
	"cmp"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// A ruleWalk follows the routing rules of one family up to the main table, which has the routes to all pods. It does
// so for the packets from this node's pods to those of other nodes, or for those from the node to its own pods.
type ruleWalk struct {
	conn       Reader
	pods       *PodIndex
	foreign    RouteFilter
	everywhere netip.Prefix // all addresses of the family

	from     netip.Addr // the node's address, in a walk to its own pods
	underlay int        // the index of the link that has this address

	settled []netip.Prefix // destinations that an earlier rule leads to their pods
}

// allConflicts returns the routes of other tables that take packets for pods. Tailscale and policy routing add such
// routes, as does cloud-init on a machine with several NICs.
func (w ruleWalk) allConflicts() []conflict {
	if len(w.ownCIDRs()) == 0 {
		return nil
	}

	rules, err := w.conn.Rules(familyOf(w.everywhere.Addr()))
	if err != nil || !slices.ContainsFunc(rules, selectsOtherTable) {
		return nil
	}

	found := w.conflicts(rules)
	addresses, underlay := w.nodeAddresses()
	for _, address := range addresses {
		toOwnPods := w
		toOwnPods.from, toOwnPods.underlay = address, underlay
		for _, c := range toOwnPods.conflicts(rules) {
			if !slices.ContainsFunc(found, func(have conflict) bool { return have.route.Table == c.route.Table }) {
				found = append(found, c)
			}
		}
	}
	return found
}

// selectsOtherTable reports whether a rule looks up a table besides those that the kernel starts with.
func selectsOtherTable(r netlink.Rule) bool {
	isLast := r.Table == unix.RT_TABLE_DEFAULT && r.Priority == lastRule
	return !isLast && !slices.Contains([]int{unix.RT_TABLE_UNSPEC, unix.RT_TABLE_LOCAL, unix.RT_TABLE_MAIN}, r.Table)
}

// lastRule is the priority of the kernel's rule for the table default, which follows that for the main table.
const lastRule = 32767

// ownCIDRs returns this node's Pod CIDRs of the family.
func (w ruleWalk) ownCIDRs() []netip.Prefix {
	isOther := func(cidr netip.Prefix) bool { return !cidr.Overlaps(w.everywhere) }
	return slices.DeleteFunc(slices.Clone(w.pods.Self().PodCIDRs), isOther)
}

// nodeAddresses returns the addresses at which pods expect their node, and the link that has them. In the family that
// the tunnel does not use, any address of that link may be the node's.
func (w ruleWalk) nodeAddresses() (addresses []netip.Addr, link int) {
	own := w.pods.Self().Underlay
	underlay, _ := FindUnderlay(w.conn, own, 0) // the next observation repeats it
	if w.everywhere.Contains(own) {
		return []netip.Addr{own}, underlay.Index
	}

	all, _ := w.conn.SharedAddrs(familyOf(w.everywhere.Addr()))
	for _, a := range all {
		if address := inet.Addr(a.IP); a.LinkIndex == underlay.Index && address.IsGlobalUnicast() {
			addresses = append(addresses, address)
		}
	}
	return addresses, underlay.Index
}

// conflicts follows the rules. It ignores those for only some packets, such as marked ones.
func (w ruleWalk) conflicts(rules []netlink.Rule) (found []conflict) {
	longest := w.longestPrefix()
	if longest == 0 {
		return nil
	}

	for _, rule := range rules {
		to := w.selector(rule.Dst)
		switch {
		case !w.applies(rule):
		case selectsOtherTable(rule):
			conflicts, settled := w.inTable(rule)
			found, w.settled = append(found, conflicts...), append(w.settled, settled...)
		case rule.Table != unix.RT_TABLE_MAIN:
		case to.Bits() == 0 && !suppresses(rule, longest):
			return found // the main table answers for all Pod CIDRs, so later rules don't matter
		default:
			w.settled = append(w.settled, to)
		}
	}
	return found
}

// longestPrefix returns the longest prefix length among the destinations of the walk, or 0 if there are none.
func (w ruleWalk) longestPrefix() (bits int) {
	if !w.from.IsValid() {
		return w.pods.longestPrefix(w.everywhere.Addr())
	}

	for _, cidr := range w.ownCIDRs() {
		bits = max(bits, cidr.Bits())
	}
	return bits
}

// destinationIn returns a Pod CIDR of the walk that overlaps dst and satisfies wanted, else the zero prefix.
func (w ruleWalk) destinationIn(dst netip.Prefix, wanted func(netip.Prefix) bool) netip.Prefix {
	if !w.from.IsValid() {
		return w.pods.lowestIn(dst, wanted)
	}

	for _, cidr := range w.pods.Self().PodCIDRs {
		if cidr.Overlaps(dst) && wanted(cidr) {
			return cidr
		}
	}
	return netip.Prefix{}
}

// selector converts a rule's "from" or "to" prefix. A missing one matches all addresses.
func (w ruleWalk) selector(n *net.IPNet) netip.Prefix { return cmp.Or(inet.Prefix(n), w.everywhere) }

// applies reports whether a rule matches the packets of the walk in general, not just certain ports or marks.
func (w ruleWalk) applies(r netlink.Rule) bool {
	if r.OifName != "" || r.Dport != nil || r.Sport != nil || r.IPProto != 0 || r.UIDRange != nil ||
		r.Tos != 0 || r.TunID != 0 {
		return false
	}

	ofHost := r.IifName == "lo" && w.from.IsValid()
	switch {
	case r.IifName != "" && !ofHost:
		return false
	case r.Invert: // "not fwmark 1" applies to nearly all packets
		return r.Mark != 0 && r.Src == nil && r.Dst == nil
	case r.Mark != 0:
		return false
	case w.from.IsValid():
		return w.selector(r.Src).Contains(w.from)
	}
	return slices.ContainsFunc(w.pods.Self().PodCIDRs, w.selector(r.Src).Overlaps)
}

// suppresses reports whether a rule ignores routes with a prefix of this length.
func suppresses(r netlink.Rule, bits int) bool { return r.SuppressPrefixlen >= bits }

// inTable returns the conflicting routes of a rule's table, and the destinations that it leads to this node's pods.
func (w ruleWalk) inTable(rule netlink.Rule) (found []conflict, settled []netip.Prefix) {
	to := w.selector(rule.Dst)
	var suspects []nl.Route
	var harmless []netip.Prefix
	err := w.conn.EachRoute(familyOf(to.Addr()), rule.Table, func(r *nl.Route) {
		switch {
		case suppresses(rule, r.Dst.Bits()) || !r.Dst.Overlaps(to):
		case r.Type == unix.RTN_THROW:
			harmless = append(harmless, r.Dst)
		case w.leadsToOwnPods(r):
			harmless, settled = append(harmless, r.Dst), append(settled, r.Dst)
		case w.destinationIn(r.Dst, to.Overlaps).IsValid():
			suspects = append(suspects, *r)
		}
	})
	if err != nil {
		return nil, nil
	}

	for _, r := range suspects {
		loses := func(cidr netip.Prefix) bool {
			wins := func(dst netip.Prefix) bool { return dst.Bits() > r.Dst.Bits() && inet.Covers(dst, cidr) }
			isSafe := inet.AnyCovers(w.settled, cidr) || slices.ContainsFunc(harmless, wins)
			return cidr.Overlaps(to) && !isSafe && w.foreign(&r, cidr)
		}
		if cidr := w.destinationIn(r.Dst, loses); cidr.IsValid() {
			found = addConflict(found, conflict{route: r, cidr: cidr, rule: max(rule.Priority, 0), from: w.from})
		}
	}
	return found, settled
}

// leadsToOwnPods reports whether a route is like those that plugins add for this node's pods.
func (w ruleWalk) leadsToOwnPods(r *nl.Route) bool {
	return w.pods.localCIDR(r.Dst).IsValid() && !leadsAway(r, w.underlay)
}
