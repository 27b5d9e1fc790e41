package nl

import (
	"net"
	"net/netip"
)

// A FarEnd describes the other side of a bridge port, or of a veth or netkit pair.
type FarEnd struct {
	Name  string // of the link in this namespace
	Index int    // likewise
	Port  bool   // the link is a port of the bridge

	Opaque bool             // a port without a pair in another namespace, or a pair that the kernel does not describe
	Addrs  []netip.Addr     // of global scope, in the other namespace
	MAC    net.HardwareAddr // of the other end; only for a port
}

// BridgeNetfilter describes whether the packets between the ports of a bridge pass the IP hooks of netfilter, as
// kube-proxy and NetworkPolicies need.
type BridgeNetfilter struct {
	Loaded     bool // the kernel has br_netfilter
	Enabled    bool // the bridge has the options nf_call_iptables and nf_call_ip6tables
	IPv4, IPv6 bool // the packets pass the hooks, by these options or by the host-wide sysctls
}
