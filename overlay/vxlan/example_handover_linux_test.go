package vxlan_test

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// handOver gives the routes of the main table that isOld selects to the backend with this RouteProtocol. It adds a copy
// of each whose protocol and metric are that number, and then deletes the original, so no packet is without a route.
func handOver(protocol int, isOld func(netlink.Route) bool) error {
	routes, err := netlink.RouteList(nil, netlink.FAMILY_ALL)
	if err != nil {
		return fmt.Errorf("list routes: %w", err)
	}

	// The copy replaces what has the same destination and metric. That is right only for a leftover of ours.
	taken := map[string]bool{}
	for _, r := range routes {
		if r.Priority == protocol && int(r.Protocol) != protocol && !isOld(r) {
			taken[r.Dst.String()] = true
		}
	}

	// Go backward, so that the preferred one of several routes to a destination is copied last.
	for _, old := range slices.Backward(routes) {
		isCopy := old.Priority == protocol && int(old.Protocol) == protocol
		if isCopy || !isOld(old) {
			continue
		}
		if taken[old.Dst.String()] {
			return fmt.Errorf("route to %v: another program uses the metric %d; choose another protocol", old.Dst, protocol)
		}

		old.Flags = 0 // the kernel reports some that it doesn't accept
		ours := old
		ours.Protocol, ours.Priority = netlink.RouteProtocol(protocol), protocol
		if ours.Gw != nil {
			ours.Flags = unix.RTNH_F_ONLINK // the original may hide the route to its own gateway
		}

		if err := netlink.RouteReplace(&ours); err != nil {
			return fmt.Errorf("copy route to %v: %w", old.Dst, err)
		}
		if err := netlink.RouteDel(&old); err != nil && !errors.Is(err, unix.ESRCH) {
			return fmt.Errorf("delete old route to %v: %w", old.Dst, err)
		}
	}
	return nil
}

// isOld selects the routes of the last release: they have no protocol of their own, and lead to other nodes' pods.
func isOld(r netlink.Route) bool {
	if r.Protocol != unix.RTPROT_BOOT || r.Gw == nil {
		return false
	}

	dst, _ := netip.AddrFromSlice(r.Dst.IP)
	return netip.MustParsePrefix("10.244.0.0/16").Contains(dst.Unmap()) ||
		netip.MustParsePrefix("fd00:10:244::/48").Contains(dst)
}
