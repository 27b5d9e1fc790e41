package filter

import (
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/overlay/internal/hostfirewall"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

// outward returns the routes that lead out of the cluster, and the number of all routes. It skips links on which no
// route has a preferred source, and returns no routes if there are more than maxRoutes.
func outward(r *hostnet.Routes, n *hostfirewall.Nodes, inside linkTest) (all []route, count int, err error) {
	type hop struct {
		route
		index int
		via   netip.Addr
	}

	var hops []hop
	withSource := map[int]bool{}
	err = r.EachMain(func(k *nl.Route) {
		cidr, toPods := n.PodCIDR(k.Dst.Addr())
		count++
		inPodCIDR := toPods && cidr.Bits() <= k.Dst.Bits()
		if k.Type != unix.RTN_UNICAST || inPodCIDR || k.Dst.Addr().IsLinkLocalUnicast() || len(hops) > maxRoutes {
			return
		}

		found := route{sourceRoute: sourceRoute{To: k.Dst, Source: k.Src}, metric: k.Metric}
		gateways := append(k.PathGateways, k.Gateway)
		for i, index := range append(k.Paths, k.Link) {
			hops = append(hops, hop{route: found, index: index, via: gateways[i]})
			withSource[index] = withSource[index] || k.Src.IsValid()
		}
	})
	if err != nil || len(hops) > maxRoutes {
		return nil, count, err
	}

	for _, h := range hops {
		if h.index == 0 || !withSource[h.index] {
			continue
		}
		h.Link = r.Name(h.index)
		if h.Link == "" || inside(h.Link, r.Alias(h.index)) {
			continue
		}

		if h.via.BitLen() != h.To.Addr().BitLen() { // no gateway, or one of the other family
			h.via = h.To.Addr()
		}
		if !h.Source.IsGlobalUnicast() || h.Source == masqueradeAddress(r.Addresses(h.index), h.via) {
			h.Source = netip.Addr{}
		}
		all = append(all, h.route)
	}
	return all, count, nil
}

// masqueradeAddress returns the address that masquerading selects on a link for a next hop, if that is certain.
// For IPv4 it is the first one in the subnet of the next hop, or else the first one.
func masqueradeAddress(addrs []nl.LinkAddr, via netip.Addr) netip.Addr {
	addrs = slices.DeleteFunc(slices.Clone(addrs), func(a nl.LinkAddr) bool {
		return a.Scope != unix.RT_SCOPE_UNIVERSE || a.Prefix.Addr().Is4() != via.Is4()
	})
	ambiguous := via.Is6() && len(addrs) > 1
	if len(addrs) == 0 || ambiguous {
		return netip.Addr{}
	}

	at := slices.IndexFunc(addrs, func(a nl.LinkAddr) bool { return a.Prefix.Contains(via) })
	return addrs[max(at, 0)].Prefix.Addr()
}
