package cnitest

import (
	"errors"
	"fmt"
)

// ErrMissed means that a [Monitor] lost notifications, because it was read too late.
var ErrMissed = errors.New("notifications were missed")

// Monitor records the announcements of the kernel about a namespace: links, addresses,
// routes, rules, neighbors, FDB entries, next hops, queueing disciplines, per-interface
// settings, nftables. It omits changes without a request: neighbors and FDB entries that
// the kernel learns and ages, and the settings of bridge ports, which the kernel announces
// again some time after a port joined. A Monitor of a node without writers therefore
// records nothing, whatever traffic passes. The reverse is not true: the kernel does not
// announce a request that changes nothing, such as replacing an IPv4 route by itself.
//
// The kernel queues announcements as they occur, so a Monitor does not need a goroutine,
// and an unread Monitor only uses memory. Use a Monitor from one goroutine.
type Monitor struct {
	name    string
	sockets []int
}

// Change is one announcement.
type Change struct {
	What string // "new route ipv4 10.1.2.0/24 dev 4"
	Port uint32 // the netlink port ID of the requesting socket; 0: the kernel itself, or unknown
}

func (c Change) String() string {
	if c.Port == 0 {
		return c.What
	}
	return fmt.Sprintf("%s (asked for by netlink port %d)", c.What, c.Port)
}
