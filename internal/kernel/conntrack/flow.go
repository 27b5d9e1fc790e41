package conntrack

import "net/netip"

// A Flow is a tracked connection.
type Flow struct {
	Protocol byte

	// From and To are the first packet's source and destination at the forward hook: after DNAT, before SNAT.
	From netip.Addr
	To   netip.AddrPort

	Orig, Reply Tuple // the packets of each direction, before their translation
	Replied     bool  // conntrack has seen a reply
}

// A Tuple is the source and destination of a packet.
type Tuple struct{ Src, Dst netip.AddrPort }

// A Filter is a condition on one tuple of a flow that the kernel can check: its source address or, if Protocol is set,
// its destination port.
type Filter struct {
	Reply    bool       // the tuple is Flow.Reply instead of Flow.Orig
	Src      netip.Addr // with Protocol, only its family counts
	Protocol byte
	DstPort  uint16
}
