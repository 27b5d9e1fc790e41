package vxlan

import (
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// ReplaceAddr adds a tunnel address, which is the lowest address of a Pod CIDR.
//
// Linux before 5.14 has a broadcast route for the lowest address of each IPv4 subnet, such as the subnet of the pods'
// bridge. If that route is older than the tunnel address, it takes precedence, and the kernel refuses the address as
// the source of routes. So ReplaceAddr removes it first. A later broadcast route does no harm.
func (s sockets) ReplaceAddr(link netlink.Link, addr *netlink.Addr) error {
	if addr.IP.To4() == nil {
		return s.Conn.ReplaceAddr(link, addr)
	}
	filter := &netlink.Route{Table: unix.RT_TABLE_LOCAL, Type: unix.RTN_BROADCAST}
	routes, err := s.RoutesWhere(filter, netlink.RT_FILTER_TABLE|netlink.RT_FILTER_TYPE, netlink.FAMILY_V4,
		func(r netlink.Route) bool {
			return r.Dst != nil && r.Dst.IP.Equal(addr.IP)
		})
	if err != nil {
		return err
	}
	for _, route := range routes {
		route.Flags = 0 // the kernel reports a link that is down there
		if err := s.DelRoute(&route); err != nil {
			return err
		}
	}
	return s.Conn.ReplaceAddr(link, addr)
}
