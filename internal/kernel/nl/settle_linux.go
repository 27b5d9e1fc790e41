package nl

import (
	"net"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// AwaitLocalRoutes waits until the kernel has completed the new IPv6 addresses, which it does in the background. It
// does not wait for duplicate address detection. A route that is still missing after two seconds was deleted, which is
// not an error.
//
// Call it before you enable IPv6 forwarding. Otherwise a link joins the anycast address of a new address's subnet
// twice, and keeps it when the address is removed. That is the tunnel address of whichever node gets the subnet next.
func (c *Conn) AwaitLocalRoutes() error {
	const patience = 2 * time.Second
	for start := time.Now(); time.Since(start) < patience; time.Sleep(time.Millisecond) {
		if missing, err := c.missesLocalRoute(); err != nil || !missing {
			return err
		}
	}
	return nil
}

// missesLocalRoute reports whether a usable IPv6 address has no local route.
func (c *Conn) missesLocalRoute() (bool, error) {
	addrs, err := c.Addrs(nil, unix.AF_INET6)
	if err != nil {
		return false, err
	}

	const inAnyTable = netlink.RT_FILTER_TABLE
	routes, err := c.Routes(&netlink.Route{Type: unix.RTN_LOCAL}, inAnyTable|netlink.RT_FILTER_TYPE, unix.AF_INET6)
	if err != nil {
		return false, err
	}

	type local struct {
		link int
		ip   string
	}
	routed := make(map[local]bool, len(routes))
	for _, r := range routes {
		routed[local{r.LinkIndex, r.Dst.IP.String()}] = true
	}

	for _, a := range addrs {
		if a.Flags&unix.IFA_F_TENTATIVE != 0 || routed[local{a.LinkIndex, a.IP.String()}] {
			continue
		}

		// A link that is down may keep its addresses, but has no routes.
		link, err := c.LinkByIndex(a.LinkIndex)
		if err == nil && link.Attrs().Flags&net.FlagUp != 0 {
			return true, nil
		}
	}
	return false, nil
}
