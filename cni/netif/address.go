package netif

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/inet"
)

// AddressChange is a change of the addresses of an interface, for
// [Interface.RevertAddresses].
type AddressChange struct {
	Added, Removed []netip.Prefix
}

// Empty reports whether nothing changed.
func (c AddressChange) Empty() bool { return len(c.Added)+len(c.Removed) == 0 }

// AddressOptions are options for adding addresses to an interface.
type AddressOptions struct {
	// Probe makes the kernel check whether another host has the same IPv6 address
	// before it uses the address. This takes a second or more; see
	// [Interface.WaitProbed].
	Probe bool

	// OffLink omits the route to the subnet of each address, for subnets whose other
	// hosts are not on the link.
	OffLink bool
}

// AddressInUse reports that another host on the link has the address.
type AddressInUse struct {
	Link    string
	Address netip.Addr
}

func (e *AddressInUse) Error() string {
	return fmt.Sprintf("another host on the link of %s has the address %s", e.Link, e.Address)
}

// planGateways compares the addresses of an interface with its wanted gateway
// addresses. See [Interface.SetGateways] for the rules.
func planGateways(link string, has, wanted []netip.Prefix, force bool) (AddressChange, error) {
	var change AddressChange
	present, isWanted := setOf(has), setOf(wanted)

	// The kernel lists IPv4 subnets in the order in which the interface got them.
	firstGateway := slices.IndexFunc(has, func(p netip.Prefix) bool { return isWanted[p] && p.Addr().Is4() })
	isFormer := func(old netip.Prefix) bool {
		inSubnet := func(p netip.Prefix) bool { return p.Masked() == old.Masked() }
		return old.Addr().Is4() && slices.IndexFunc(has, inSubnet) < firstGateway
	}

	for _, old := range has {
		// A further address for a service takes no route from a gateway that is there, if it is in the subnet of that
		// gateway or has none of its own.
		isBeside := func(gateway netip.Prefix) bool { return inet.Covers(gateway, old) && present[gateway] }
		isAlias := firstGateway >= 0 && old.Addr().Is4() && old.IsSingleIP()
		if isWanted[old] || isAlias || slices.ContainsFunc(wanted, isBeside) {
			continue
		}

		blocked := slices.IndexFunc(wanted, func(gateway netip.Prefix) bool {
			return !present[gateway] && conflictsWithGateway(old, gateway)
		})
		switch {
		case blocked >= 0 && !force:
			return AddressChange{}, &AddressConflict{Link: link, Has: old, Wanted: wanted[blocked]}
		case blocked >= 0, force && isFormer(old):
			change.Removed = append(change.Removed, old)
		}
	}

	for _, gateway := range wanted {
		if !present[gateway] {
			present[gateway] = true
			change.Added = append(change.Added, gateway)
		}
	}

	return change, nil
}

func setOf(prefixes []netip.Prefix) map[netip.Prefix]bool {
	set := make(map[netip.Prefix]bool, len(prefixes))
	for _, p := range prefixes {
		set[p] = true
	}
	return set
}

// conflictsWithGateway reports whether an existing address must go before the gateway is added.
//
// It treats the families differently. A second IPv4 subnet on a bridge is nearly always an
// earlier subnet of the node, and its connected route would intercept the traffic for the
// node that has the subnet now. IPv6 interfaces have several addresses by design.
func conflictsWithGateway(old, gateway netip.Prefix) bool {
	if old.Addr().Is4() != gateway.Addr().Is4() {
		return false
	}
	return old.Addr().Is4() || old.Overlaps(gateway)
}

// Reach describes how a new container will be connected, which tells [Namespace.Holders] where to search.
type Reach struct {
	// Bridge is the name of the container's bridge, which need not exist; empty without a bridge.
	Bridge string
	// VLAN is the container's VLAN on that bridge. If it is 0, the ports of all VLANs are searched.
	VLAN int
	// Routed is set if the namespace routes packets to the container, as its gateway.
	Routed bool
}
