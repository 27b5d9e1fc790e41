package nl

import (
	"net"
	"net/netip"
)

// A FarEnd is what lies behind a link.
type FarEnd struct {
	Name  string // of the link in this namespace
	Index int    // likewise
	Port  bool   // the link is a port of the bridge

	Opaque bool             // a port without a pair in another namespace, or a pair that the kernel does not describe
	Addrs  []netip.Addr     // of global scope, in the other namespace
	MAC    net.HardwareAddr // of the other end; only for a port
}
