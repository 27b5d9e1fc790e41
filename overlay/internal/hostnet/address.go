package hostnet

import (
	"context"
	"maps"
	"net/netip"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/batch"
)

// TunnelAddress returns a node's tunnel address in the same IP family as like. The result is invalid if the node has no
// Pod CIDR in that family.
func TunnelAddress(node overlay.Peer, like netip.Addr) netip.Addr {
	for _, cidr := range node.PodCIDRs {
		if cidr.Addr().Is4() == like.Is4() {
			return cidr.Masked().Addr()
		}
	}
	return netip.Addr{}
}

// DirectGateway returns the next hop for direct routes in the same IP family as like, or the zero Addr for the tunnel.
// Both nodes make the same choice. The kernel accepts an IPv6 gateway for IPv4, but not the reverse.
func DirectGateway(self, p overlay.Peer, like netip.Addr) netip.Addr {
	switch {
	case p.Path != overlay.Direct:
	case like.Is4() || p.Underlay.Is6():
		return p.Underlay
	case self.Alternate.Is6() && p.Alternate.Is6():
		return p.Alternate
	}
	return netip.Addr{}
}

// HostPrefix returns the prefix that contains only a.
func HostPrefix(a netip.Addr) netip.Prefix { return netip.PrefixFrom(a, a.BitLen()) }

// An Address is the state of an address of the tunnel device.
type Address struct {
	Unusable bool // IPv6: tentative, or a duplicate was detected

	// Masked is the address as the kernel has it, if that is with a subnet mask; see [KeepMasks].
	Masked netip.Prefix
}

// Equal reports whether an observed address needs no change.
func (a Address) Equal(observed Address) bool { return a.Unusable == observed.Unusable }

func (a Address) String() string {
	if a.Unusable {
		return "present but unusable"
	}
	return "present"
}

// WantedAddresses returns the tunnel addresses of a node, which are the network addresses of its Pod CIDRs.
func WantedAddresses(self overlay.Peer) map[netip.Prefix]Address {
	all := map[netip.Prefix]Address{}
	for _, cidr := range self.PodCIDRs {
		all[HostPrefix(cidr.Masked().Addr())] = Address{}
	}
	return all
}

// KeepMasks returns a store in which an address with a subnet mask counts as its /32 or /128, if wanted has that.
// Replacing it would lose packets: the subnet's route goes with it, and an IPv6 address is absent for a moment.
func KeepMasks(s batch.Store[netip.Prefix, Address],
	wanted func() map[netip.Prefix]Address,
) batch.Store[netip.Prefix, Address] {
	read := func(ctx context.Context) (map[netip.Prefix]Address, error) {
		seen, err := s.Read(ctx)
		tunnelIPs := wanted()

		for prefix, a := range maps.Clone(seen) {
			host := HostPrefix(prefix.Addr())
			if _, ok := tunnelIPs[host]; ok && prefix != host {
				a.Masked = prefix
				seen[host] = a
				delete(seen, prefix)
			}
		}
		return seen, err
	}
	return batch.Store[netip.Prefix, Address]{Read: read, Write: s.Write}
}
