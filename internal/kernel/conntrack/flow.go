package conntrack

import "net/netip"

// A Flow is a tracked connection.
type Flow struct {
	Protocol byte

	// From and To are the ends as the forward hook sees the first packet: only the destination is translated.
	From netip.Addr
	To   netip.AddrPort

	Orig, Reply Tuple // the packets of each direction, before their translation
	Replied     bool  // a packet of the direction Reply has passed
}

// A Tuple has the ends of a packet.
type Tuple struct{ Src, Dst netip.AddrPort }
