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
