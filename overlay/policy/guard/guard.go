package guard

import (
	"cmp"
	"net/netip"
	"sync"
)

// A Guard names the tables of one network. Its methods are safe for concurrent use, and work in the network namespace
// of the calling thread. If the kernel lacks a part of nftables, their errors match [errors.ErrUnsupported].
type Guard struct {
	Network string // as in policy.Config; default "cnikit"

	// Audit lets all packets pass, and only counts those that the rules refuse. It holds for all links of the network, so
	// the agent and its plugins must agree on it.
	Audit bool

	keepers sync.Map // of Watch, by Link.Bridged
}

// A Link is the node's end of a pod.
type Link struct {
	Name      string
	Bridged   bool         // it is a port of a bridge
	Addresses []netip.Addr // of the pod; a link without any is not restricted, because DHCP may still have to run
}

// Table returns the name of the tables with the addresses: one of the family bridge, and one of the family inet
// for routed links.
func (g *Guard) Table() string { return "cnikit_sources_" + cmp.Or(g.Network, "cnikit") }
