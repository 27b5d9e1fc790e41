package filter

import (
	"context"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// routes reads the routes and addresses of the host during one check.
type routes struct {
	conn  *nl.Conn
	links map[int]netlink.Link
	addrs map[int][]nl.LinkAddr
	exits map[netip.Addr]exit
}

// withRoutes runs a function in the network namespace.
func (f *Backend) withRoutes(do func(*routes) error) error {
	return f.inNetNS(func() error {
		conn, err := nl.Open()
		if err != nil {
			return err
		}
		defer conn.Close()

		return do(&routes{
			conn: conn, links: map[int]netlink.Link{}, addrs: map[int][]nl.LinkAddr{}, exits: map[netip.Addr]exit{},
		})
	})
}

// name returns the name of an interface, or "".
func (r *routes) name(index int) string {
	link, known := r.links[index]
	if !known {
		link, _ = r.conn.BriefLinkByIndex(index)
		r.links[index] = link
	}
	if link == nil {
		return ""
	}
	return link.Attrs().Name
}

// addresses returns the addresses of an interface, in the order of the kernel.
func (r *routes) addresses(index int) []nl.LinkAddr {
	if _, known := r.addrs[index]; !known && r.name(index) != "" {
		r.addrs[index], _ = r.conn.LinkAddrs(r.links[index], netlink.FAMILY_ALL)
	}
	return r.addrs[index]
}

// allLinks returns all interfaces with their addresses.
func (r *routes) allLinks(ctx context.Context) (all []link, err error) {
	view := nl.ViewOf(ctx)
	links, err := view.Links(r.conn)
	if err != nil {
		return nil, err
	}
	addrs, err := view.Addrs(r.conn, nil, netlink.FAMILY_ALL)
	if err != nil {
		return nil, err
	}

	global := make(map[int][]netip.Addr, len(links))
	for _, a := range addrs {
		if addr := inet.Addr(a.IP); addr.IsGlobalUnicast() {
			global[a.LinkIndex] = append(global[a.LinkIndex], addr)
		}
	}

	all = make([]link, 0, len(links))
	for _, l := range links {
		a := l.Attrs()
		all = append(all, link{addrs: global[a.Index], Link: netif.Link{
			Name: a.Name, Index: a.Index, Kind: l.Type(), Alias: a.Alias, Master: a.MasterIndex,
			Up: a.Flags&net.FlagUp != 0,
		}})
	}
	return all, nil
}

// to looks up the unicast route to an address.
func (r *routes) to(addr netip.Addr) exit {
	if known, ok := r.exits[addr]; ok {
		return known
	}

	var e exit
	if found, err := r.conn.BriefRouteTo(addr); err == nil && found.Type == unix.RTN_UNICAST {
		e = exit{r.name(found.Link), found.Src}
	}
	r.exits[addr] = e
	return e
}

// isLocal reports whether the kernel has a route to addr that is not unicast, as it does for the host's own addresses.
func (r *routes) isLocal(addr netip.Addr) bool {
	found, err := r.conn.BriefRouteTo(addr)
	return err == nil && found.Type != unix.RTN_UNICAST
}

func (r *routes) linkHas(name string, addr netip.Addr) bool {
	link, err := r.conn.BriefLink(name)
	return err == nil &&
		slices.ContainsFunc(r.addresses(link.Attrs().Index), func(a nl.LinkAddr) bool { return a.Prefix.Addr() == addr })
}

// outward returns the routes that lead out of the cluster, and the number of all routes. It skips links on which no
// route has a preferred source, and returns no routes if there are more than maxRoutes.
func (r *routes) outward(n *nodes, inside linkTest) (all []route, count int, err error) {
	type hop struct {
		route
		index int
		via   netip.Addr
	}

	var hops []hop
	withSource := map[int]bool{}
	err = r.conn.EachMainRoute(func(k *nl.Route) {
		cidr, toPods := n.podCIDR(k.Dst.Addr())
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
		h.Link = r.name(h.index)
		if h.Link == "" || inside(h.Link, r.links[h.index].Attrs().Alias) {
			continue
		}

		if h.via.BitLen() != h.To.Addr().BitLen() { // no gateway, or one of the other family
			h.via = h.To.Addr()
		}
		if !h.Source.IsGlobalUnicast() || h.Source == masqueradeAddress(r.addresses(h.index), h.via) {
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

// filtersBridge reports whether the chains of a family see the packets between the ports of a bridge.
func (r *routes) filtersBridge(name string, ipv4 bool) bool {
	state, _ := nl.ReadBridgeNetfilter(name) // before the first pod only the sysctls count
	if ipv4 {
		return state.IPv4
	}
	return state.IPv6
}

// hasStrictRPFilter reports whether a link has a strict rp_filter. The kernel uses the greater of the link's value and
// that of "all".
func (r *routes) hasStrictRPFilter(link string) bool {
	own, err := r.conn.Sysctl("net/ipv4/conf/" + link + "/rp_filter")
	all, _ := r.conn.Sysctl("net/ipv4/conf/all/rp_filter")
	return err == nil && max(own, all) == "1"
}

// hasConntrackEntries reports whether the host tracks a connection. The sysctl is missing until the module is loaded.
func (r *routes) hasConntrackEntries() bool {
	count, err := r.conn.Sysctl("net/netfilter/nf_conntrack_count")
	return err == nil && count != "0"
}
