package nl

import (
	"net/netip"
	"strconv"
)

// EventKind is the kind of object in an event.
type EventKind int

// These are the kinds of events. [Overflow] is always delivered, the other kinds only if
// subscribed.
const (
	LinkEvent    EventKind = iota + 1 // a link was added, deleted or changed
	AddrEvent                         // an IPv4 or IPv6 address
	RouteEvent                        // an IPv4 or IPv6 route, of any table
	NeighEvent                        // a neighbour or a forwarding (FDB) entry
	RuleEvent                         // an IPv4 or IPv6 routing rule
	NetconfEvent                      // a per-interface sysctl such as forwarding
	Overflow                          // events were lost: read the whole state again
)

// String returns the name of the kind.
func (k EventKind) String() string {
	switch k {
	case LinkEvent:
		return "link"
	case AddrEvent:
		return "address"
	case RouteEvent:
		return "route"
	case NeighEvent:
		return "neighbour"
	case RuleEvent:
		return "rule"
	case NetconfEvent:
		return "netconf"
	case Overflow:
		return "overflow"
	default:
		return "event " + strconv.Itoa(int(k))
	}
}

// Event reports a change. It does not contain the object: the object may have changed again
// before the event is read, so the reader must read the current state.
type Event struct {
	Kind EventKind

	// Link is the index of the affected link. It is 0 for events without a link (rules,
	// multipath routes, Overflow) and negative for the netconf entries "all" (-1) and
	// "default" (-2).
	Link int

	// These fields describe a route.
	Dst        netip.Prefix
	Protocol   int
	OtherTable bool // not in the main table

	// Gone is true if the object was deleted.
	Gone bool
}
