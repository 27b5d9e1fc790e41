package repair

import (
	"context"
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/ipam"
	ipamplugin "github.com/cnikit/cnikit/ipam/plugin"
)

// nodeState has the addresses, routes and settings of the node that routed pods need.
type nodeState struct {
	links        map[int]*linkState    // by index
	routed       map[netip.Prefix]bool // single addresses to which any link has a route
	forwardsIPv6 bool
}

type linkState struct {
	addrs    []netip.Prefix // of any scope
	routes   []netip.Prefix // to single addresses
	forwards bool           // IPv4
}

// A routedPod has the addresses that the ADD gave a pod.
type routedPod struct {
	alias     string
	addresses []podAddress
	ambiguity error // why an address in the pod's namespace neither counts nor is ruled out
}

// A podAddress has prefixes of single addresses.
type podAddress struct {
	own      netip.Prefix
	gateways []netip.Prefix
}

func (p routedPod) own() (all []netip.Prefix) {
	for _, a := range p.addresses {
		all = append(all, a.own)
	}
	return all
}

func single(addr netip.Addr) netip.Prefix { return netip.PrefixFrom(addr, addr.BitLen()) }

// addressing is the source of the addresses of pods.
type addressing struct {
	plugin   plugin
	subnets  []netip.Prefix // of the plugin
	podCIDRs []netip.Prefix
}

// subnetOf returns the configured subnet or the Pod CIDR of an address.
func (a *addressing) subnetOf(addr netip.Addr) (_ netip.Prefix, ok bool) {
	for _, subnets := range [][]netip.Prefix{a.subnets, a.podCIDRs} {
		if i := slices.IndexFunc(subnets, func(p netip.Prefix) bool { return p.Contains(addr) }); i >= 0 {
			return subnets[i], true
		}
	}
	return netip.Prefix{}, false
}

// isFormer reports whether the node has lost the range of an address. Another node may have it now, and a route or a
// gateway of the range would take its packets.
func (a *addressing) isFormer(addr netip.Addr) bool {
	_, present := a.subnetOf(addr)
	return !present && len(a.subnets) > 0
}

// identify finds the addresses of a pod. The addresses in its namespace are not enough: they may belong to another
// interface, and a pod may give itself the address of another. So an address needs a route through the link or a lease.
// If the pod does not have leases, an address of the node's ranges counts that is free and the only one of its family.
func (a *addressing) identify(
	host *netif.Namespace, link netif.Link, node nodeState, read func() (leases, error),
) (routedPod, error) {
	inside, err := host.PeerAddresses(link.Name)
	if err != nil {
		return routedPod{}, err
	}
	owner, _ := netif.ParseOwner(link.Alias)
	self := ipam.Owner{ContainerID: owner.ContainerID, IfName: owner.IfName}
	has := node.links[link.Index]
	pod := routedPod{alias: link.Alias}
	for _, addr := range inside {
		own := slices.Contains(has.routes, single(addr))
		if _, inRange := a.subnetOf(addr); !own && inRange {
			leases, err := read()
			holder, leased := leases.holders[addr]
			switch {
			case err != nil:
				pod.ambiguity = err
			case leased || leases.owners[self] || node.routed[single(addr)]:
				own = holder == self
			case a.isOnly(addr, inside):
				own = true
			case !slices.ContainsFunc(has.routes, func(p netip.Prefix) bool { return isBeside(p.Addr(), addr, inside) }):
				pod.ambiguity = fmt.Errorf("%s does not have a lease, and is one of several addresses of the pod", addr)
			}
		}
		if own {
			pod.addresses = append(pod.addresses, podAddress{single(addr), a.gateways(addr, has.addrs)})
		}
	}
	return pod, nil
}

// isBeside reports whether other is among the addresses of a pod, and of the family of addr.
func isBeside(other, addr netip.Addr, inside []netip.Addr) bool {
	return other.Is4() == addr.Is4() && slices.Contains(inside, other)
}

// isOnly reports whether no other address of the family is in a range of the node.
func (a *addressing) isOnly(addr netip.Addr, all []netip.Addr) bool {
	return !slices.ContainsFunc(all, func(other netip.Addr) bool {
		_, inRange := a.subnetOf(other)
		return inRange && other != addr && other.Is4() == addr.Is4()
	})
}

// gateways returns the gateway of an address, given the addresses of the link. They take precedence over the conflist,
// which may have changed since the ADD.
func (a *addressing) gateways(addr netip.Addr, has []netip.Prefix) []netip.Prefix {
	found := slices.DeleteFunc(slices.Clone(has), func(p netip.Prefix) bool {
		return !p.IsSingleIP() || p.Addr().Is4() != addr.Is4()
	})
	subnet, ok := a.subnetOf(addr)
	if !ok {
		return found
	}
	if configured := single(a.plugin.gateway(subnet)); len(found) == 0 || slices.Contains(found, configured) {
		return []netip.Prefix{configured}
	}
	return found
}

// leases are the leases of a network.
type leases struct {
	holders map[netip.Addr]ipam.Owner
	owners  map[ipam.Owner]bool
}

// leases returns the leases of cnikit-ipam and host-local, and none for other IPAM plugins.
func (a *addressing) leases(ctx context.Context, network string) (leases, error) {
	all := leases{map[netip.Addr]ipam.Owner{}, map[ipam.Owner]bool{}}
	if kind := a.plugin.IPAM.Type; kind != ipamplugin.Type && kind != "host-local" {
		return all, nil
	}
	store, err := a.plugin.ipam.Store(network)
	if err != nil {
		return all, fmt.Errorf("read leases: %w", err)
	}
	err = store.View(ctx, func(tx ipam.ReadTx) error {
		for r := range tx.All() { //nolint:errcheck // an unreadable lease has the zero owner
			all.holders[r.Address], all.owners[r.Owner] = r.Owner, true
		}
		return nil
	})
	if err != nil {
		return all, fmt.Errorf("read leases: %w", err)
	}
	return all, nil
}
