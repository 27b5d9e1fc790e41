package hostnet

import (
	"context"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/segment"
)

// Routes reads the routes and addresses of the host during one check.
type Routes struct {
	conn  *nl.Conn
	links map[int]netlink.Link
	addrs map[int][]nl.LinkAddr
	exits map[netip.Addr]Exit
}

// WithRoutes runs a function in the network namespace at a path, or in that of the process if the path is empty.
func WithRoutes(netNS string, do func(*Routes) error) error {
	return netns.Within(netNS, func() error {
		conn, err := nl.Open()
		if err != nil {
			return err
		}
		defer conn.Close()

		return do(&Routes{
			conn: conn, links: map[int]netlink.Link{}, addrs: map[int][]nl.LinkAddr{}, exits: map[netip.Addr]Exit{},
		})
	})
}

// Name returns the name of an interface, or "".
func (r *Routes) Name(index int) string {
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

// Alias returns the alias of an interface, or "".
func (r *Routes) Alias(index int) string {
	if r.Name(index) == "" {
		return ""
	}
	return r.links[index].Attrs().Alias
}

// EachMain calls take for each route of the main table.
func (r *Routes) EachMain(take func(*nl.Route)) error { return r.conn.EachMainRoute(take) }

// Addresses returns the addresses of an interface, in the order of the kernel.
func (r *Routes) Addresses(index int) []nl.LinkAddr {
	if _, known := r.addrs[index]; !known && r.Name(index) != "" {
		r.addrs[index], _ = r.conn.LinkAddrs(r.links[index], netlink.FAMILY_ALL)
	}
	return r.addrs[index]
}

// Links returns the interfaces with their addresses. It omits those of layer 2 segments, which lead neither to pods of
// the routed network nor to other hosts.
func (r *Routes) Links(ctx context.Context) (all []Link, err error) {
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

	all = make([]Link, 0, len(links))
	for _, l := range links {
		a := l.Attrs()
		if segment.IsGroup(a.Group) {
			continue
		}
		all = append(all, Link{
			Name: a.Name, Index: a.Index, Kind: l.Type(), Alias: a.Alias, Master: a.MasterIndex,
			Up: a.Flags&net.FlagUp != 0, Addrs: global[a.Index],
		})
	}
	return all, nil
}

// To looks up the unicast route to an address.
func (r *Routes) To(addr netip.Addr) Exit {
	if known, ok := r.exits[addr]; ok {
		return known
	}

	var e Exit
	if found, err := r.conn.BriefRouteTo(addr); err == nil && found.Type == unix.RTN_UNICAST {
		e = Exit{r.Name(found.Link), found.Src}
	}
	r.exits[addr] = e
	return e
}

// IsLocal reports whether the kernel has a route to addr that is not unicast, as it does for the host's own addresses.
func (r *Routes) IsLocal(addr netip.Addr) bool {
	found, err := r.conn.BriefRouteTo(addr)
	return err == nil && found.Type != unix.RTN_UNICAST
}

// LinkHas reports whether an interface has an address.
func (r *Routes) LinkHas(name string, addr netip.Addr) bool {
	link, err := r.conn.BriefLink(name)
	return err == nil &&
		slices.ContainsFunc(r.Addresses(link.Attrs().Index), func(a nl.LinkAddr) bool { return a.Prefix.Addr() == addr })
}

// FiltersBridge reports whether the chains of a family see the packets between the ports of a bridge.
func (r *Routes) FiltersBridge(name string, ipv4 bool) bool {
	state, _ := nl.ReadBridgeNetfilter(name) // before the first pod only the sysctls count
	if ipv4 {
		return state.IPv4
	}
	return state.IPv6
}

// HasStrictRPFilter reports whether a link has a strict rp_filter. The kernel uses the greater of the link's value and
// that of "all".
func (r *Routes) HasStrictRPFilter(link string) bool {
	own, err := r.conn.Sysctl("net/ipv4/conf/" + link + "/rp_filter")
	all, _ := r.conn.Sysctl("net/ipv4/conf/all/rp_filter")
	return err == nil && max(own, all) == "1"
}

// HasConntrackEntries reports whether the host tracks a connection. The sysctl is missing until the module is loaded.
func (r *Routes) HasConntrackEntries() bool {
	count, err := r.conn.Sysctl("net/netfilter/nf_conntrack_count")
	return err == nil && count != "0"
}
