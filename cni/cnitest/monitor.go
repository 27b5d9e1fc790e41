package cnitest

import (
	"errors"
	"fmt"
)

// ErrMissed means that a [Monitor] lost notifications, because it was read too late.
var ErrMissed = errors.New("notifications were missed")

// Monitor records the kernel's netlink notifications for a namespace: links, addresses,
// routes, rules, neighbors, FDB entries, next hops, qdiscs, per-interface settings and
// nftables. It omits changes that nobody requested: neighbors and FDB entries that the
// kernel learns and ages out, and bridge port settings, which the kernel announces again
// some time after a port joins. If nothing reconfigures a node, its Monitor therefore
// records nothing, whatever traffic passes. The reverse is not true: the kernel does not
// announce a request that changes nothing, such as replacing an IPv4 route with itself.
//
// The kernel queues notifications as they occur, so a Monitor needs no goroutine,
// and an unread Monitor only uses memory. Use a Monitor from one goroutine.
type Monitor struct {
	name    string
	sockets []int
}

// Change is one netlink notification.
type Change struct {
	What string // "new route ipv4 10.1.2.0/24 dev 4"
	Port uint32 // the netlink port ID of the requesting socket; 0: the kernel itself, or unknown
}

func (c Change) String() string {
	if c.Port == 0 {
		return c.What
	}
	return fmt.Sprintf("%s (requested by netlink port %d)", c.What, c.Port)
}
