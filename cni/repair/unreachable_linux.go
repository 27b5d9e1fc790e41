package repair

import (
	"errors"
	"net/netip"
	"slices"
	"syscall"

	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// readUnreachable returns our unreachable routes with this metric, and the host's networks and gateways in podCIDRs.
func readUnreachable(metric int, podCIDRs []netip.Prefix) (s unreachableState, _ error) {
	bulk, err := openBulk()
	if err != nil {
		return s, err
	}
	defer bulk.Close()

	take := func(r *nl.Route) {
		if r.Type == syscall.RTN_UNREACHABLE && r.Protocol == unreachableProtocol && r.Metric == metric {
			s.routes = append(s.routes, r.Dst)
		}

		// A route to exactly a Pod CIDR, such as the bridge's, wins by its metric. Ours stays behind it, because the kernel
		// drops or skips that one without an event when its link goes down.
		direct := onLinkPart(r)
		wins := slices.Contains(podCIDRs, direct) && r.Metric < metric
		if !wins && slices.ContainsFunc(podCIDRs, direct.Overlaps) {
			s.onLink = append(s.onLink, direct)
		}
	}
	err4 := bulk.EachRoute(syscall.AF_INET, syscall.RT_TABLE_MAIN, take)
	err6 := bulk.EachRoute(syscall.AF_INET6, syscall.RT_TABLE_MAIN, take)
	return s, errors.Join(err4, err6)
}

// onLinkPart returns the part of a route's destination that is on one of the host's links, or the zero prefix.
func onLinkPart(r *nl.Route) netip.Prefix {
	switch {
	case r.Type != syscall.RTN_UNICAST || r.Dst.IsSingleIP(): // such as the route to a pod
		return netip.Prefix{}
	case r.Dst.Contains(r.Gateway):
		return hostPrefix(r.Gateway)
	case r.Gateway.IsValid() || len(r.Paths) > 0 || r.Dst.Bits() == 0: // even on a PPP link, a router is behind it
		return netip.Prefix{}
	}
	return r.Dst
}

// writeUnreachable adds and deletes unreachable routes. It continues after errors.
func writeUnreachable(metric int, add, remove []netip.Prefix) error {
	bulk, err := openBulk()
	if err != nil {
		return err
	}
	defer bulk.Close()

	write := func(op nl.Op, destinations []netip.Prefix) error {
		routes := make([]nl.Route, len(destinations))
		for i, dst := range destinations {
			routes[i] = nl.Route{Dst: dst, Type: syscall.RTN_UNREACHABLE, Protocol: unreachableProtocol, Metric: metric}
		}
		return errors.Join(bulk.WriteRoutes(op, routes)...)
	}
	return errors.Join(write(nl.Delete, remove), write(nl.Set, add))
}
