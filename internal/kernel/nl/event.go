package nl

import (
	"context"
	"net/netip"
	"slices"
	"strconv"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// EventKind is the kind of object in an event.
type EventKind int

// These are the kinds of events. [Overflow] is always delivered, the other kinds only if
// subscribed.
const (
	LinkEvent    EventKind = iota + 1 // a link was added, deleted or changed
	AddrEvent                         // an IPv4 or IPv6 address
	RouteEvent                        // an IPv4 or IPv6 route, of any table
	NeighEvent                        // a neighbor or a forwarding (FDB) entry
	RuleEvent                         // an IPv4 or IPv6 routing rule
	NetconfEvent                      // a per-interface sysctl such as forwarding
	Overflow                          // events were lost: read the whole state again
)

// String returns the name of the kind.
func (k EventKind) String() string {
	if k < LinkEvent || k > Overflow {
		return "event " + strconv.Itoa(int(k))
	}
	return [...]string{
		LinkEvent: "link", AddrEvent: "address", RouteEvent: "route", NeighEvent: "neighbor", RuleEvent: "rule",
		NetconfEvent: "netconf", Overflow: "overflow",
	}[k]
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

	// Floods is true for an entry of a VXLAN device's flood list, which the kernel never learns by itself.
	Floods bool

	// Gone is true if the object was deleted.
	Gone bool

	ofPort bool // see OnlyPortStates
}

// OnlyPortStates reports whether the events concern only the STP state or the options of bridge ports. A bridge sends
// one 15 seconds after each pod start, when its forward delay ends.
func OnlyPortStates(events []Event) bool {
	return !slices.ContainsFunc(events, func(e Event) bool { return !e.ofPort })
}

type viewKey struct{}

// WithView returns a context that carries a view.
func WithView(ctx context.Context, v *View) context.Context {
	return context.WithValue(ctx, viewKey{}, v)
}

// ViewOf returns the view of a context, or nil. A nil view works too: it asks the kernel.
func ViewOf(ctx context.Context) *View {
	v, _ := ctx.Value(viewKey{}).(*View)
	return v
}

// Watch passes events of these kinds to handle until ctx ends, and then returns nil. The first call has an [Overflow],
// because anything may have changed before. A nil ns is the namespace of the calling thread.
func Watch(ctx context.Context, ns *netns.NS, kinds []EventKind, handle func([]Event)) error {
	s, err := ViewOf(ctx).Subscribe(ns, kinds...)
	if err != nil {
		return err
	}
	defer func() { _ = s.Close() }()

	events := []Event{{Kind: Overflow}}
	for err == nil {
		handle(events)
		events, err = s.Receive(ctx)
	}

	if ctx.Err() != nil {
		return nil
	}
	return err
}
