package guard

import (
	"cmp"
	"net/netip"
	"sync"
)

// A Guard manages the anti-spoofing tables of one network. Its methods are safe for concurrent use, and work in the
// network namespace of the calling thread. If the kernel lacks an nftables feature, their errors match
// [errors.ErrUnsupported].
type Guard struct {
	Network string // as in policy.Config; default "cnikit"

	// Audit lets all packets pass, and only counts those that the rules would drop. It applies to all links of the
	// network, so the agent and its plugins must agree on it.
	Audit bool

	keepers sync.Map // the *nft.Keeper values of Watch, keyed by Link.Bridged
	layouts sync.Map // the tables without a connection, keyed by layoutKey
}

// A Link is the host end of a pod's link.
type Link struct {
	Name      string
	Bridged   bool         // it is a bridge port
	Addresses []netip.Addr // the pod's IPs; a link without any is not restricted, because DHCP may still have to run
}

// Table returns the name of both anti-spoofing tables: one in the bridge family for bridge ports, and one in the inet
// family for routed links.
func (g *Guard) Table() string { return "cnikit_sources_" + cmp.Or(g.Network, "cnikit") }
