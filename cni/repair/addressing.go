package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/cni/internal/pair"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/ipam"
)

// nodeState has the addresses, routes and settings of the node that routed pods need.
type nodeState struct {
	links        map[int]*linkState    // by index
	routed       map[netip.Prefix]bool // host routes (/32 or /128) through any link
	forwardsIPv6 bool
}

// linkState is the observed state of a pod's host-side link.
type linkState struct {
	addrs    []netip.Prefix // of any scope
	routes   []netip.Prefix // host routes
	forwards bool           // IPv4
}

// gateways returns the link's /32 and /128 addresses.
func (l *linkState) gateways() []netip.Prefix {
	return slices.DeleteFunc(slices.Clone(l.addrs), func(p netip.Prefix) bool { return !p.IsSingleIP() })
}

// A routedPod has the addresses that the ADD gave a pod.
type routedPod struct {
	alias     string
	addresses []podAddress
	ambiguity error // why we can't tell all of them
}

// A podAddress is a pod IP with its gateways, all as /32 or /128 prefixes.
type podAddress struct {
	ip       netip.Prefix
	gateways []netip.Prefix
}

func (p routedPod) ips() (all []netip.Prefix) {
	for _, a := range p.addresses {
		all = append(all, a.ip)
	}
	return all
}

func hostPrefix(addr netip.Addr) netip.Prefix { return netip.PrefixFrom(addr, addr.BitLen()) }

// addressing describes where pod IPs come from.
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

func (a *addressing) isInRange(addr netip.Addr) bool {
	_, ok := a.subnetOf(addr)
	return ok
}

// isFormer reports whether the node has lost the range of an address. Another node may have it now, and a route or a
// gateway of the range would take its packets.
func (a *addressing) isFormer(addr netip.Addr) bool {
	return !a.isInRange(addr) && len(a.subnets) > 0
}

// identifyPod finds a pod's IPs. The addresses in its namespace are not enough: they may belong to another interface,
// and a pod may give itself another pod's IP. So an address needs a route through the link, or a lease. If the pod has
// no leases, we accept a free address in the node's ranges if it is the only one of its family.
//
// The namespace may also lack the pod's IPs, see [addressing.hiddenIPs].
func (a *addressing) identifyPod(
	host *netif.Namespace, link netif.Link, node nodeState, readLeases func() (leases, error),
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
		own := slices.Contains(has.routes, hostPrefix(addr))
		if !own && a.isInRange(addr) {
			leases, err := readLeases()
			holder, leased := leases.holders[addr]
			switch {
			case err != nil:
				pod.ambiguity = err
			case leased || len(leases.byOwner[self]) > 0 || node.routed[hostPrefix(addr)]:
				own = holder == self
			case a.isOnlyCandidate(addr, inside):
				own = true
			case !slices.ContainsFunc(has.routes, func(p netip.Prefix) bool { return isSiblingAddress(p.Addr(), addr, inside) }):
				pod.ambiguity = fmt.Errorf("%s does not have a lease, and is one of several addresses of the pod", addr)
			}
		}

		if own {
			pod.addresses = append(pod.addresses, podAddress{hostPrefix(addr), a.gateways(addr, has.addrs)})
		}
	}

	for _, addr := range a.hiddenIPs(pod, self, has, readLeases) {
		pod.addresses = append(pod.addresses, podAddress{hostPrefix(addr), a.gateways(addr, has.addrs)})
	}
	if pod.ambiguity == nil && len(a.podCIDRs) > 0 && has.lostItsPod(append(pair.Hosts(pod.ips()), inside...)) {
		_, err := readLeases()
		pod.ambiguity = cmp.Or(err, errors.New("neither the pod's namespace nor a lease has it"))
	}
	return pod, nil
}

// hiddenIPs returns a pod's IPs in the families for which its namespace had none. A sandbox such as gVisor moves them
// into its own network stack, so we take them from the leases, or else from the routes through the link.
func (a *addressing) hiddenIPs(
	pod routedPod, self ipam.Owner, has *linkState, readLeases func() (leases, error),
) (hidden []netip.Addr) {
	inUse := pair.Hosts(slices.Concat(a.subnets, a.podCIDRs, has.gateways()))
	for _, family := range families() {
		if slices.ContainsFunc(pair.Hosts(pod.ips()), family) || !slices.ContainsFunc(inUse, family) {
			continue
		}

		leases, _ := readLeases() // identifyPod reports the error if it matters
		found := keep(leases.byOwner[self], family)
		if len(found) == 0 {
			found = keep(keep(pair.Hosts(has.routes), family), a.isInRange)
		}
		hidden = append(hidden, found...)
	}
	return hidden
}

// lostItsPod reports whether a link lacks a route, and the addresses known of its pod don't tell to which one.
func (l *linkState) lostItsPod(known []netip.Addr) bool {
	known = append(pair.Hosts(l.routes), known...)
	return len(known) == 0 || slices.ContainsFunc(families(), func(family func(netip.Addr) bool) bool {
		return slices.ContainsFunc(pair.Hosts(l.gateways()), family) && !slices.ContainsFunc(known, family)
	})
}

func families() []func(netip.Addr) bool {
	return []func(netip.Addr) bool{netip.Addr.Is4, netip.Addr.Is6}
}

// keep returns the addresses that pass a test.
func keep(addrs []netip.Addr, test func(netip.Addr) bool) []netip.Addr {
	return slices.DeleteFunc(slices.Clone(addrs), func(addr netip.Addr) bool { return !test(addr) })
}

// isSiblingAddress reports whether other is among a pod's addresses and in the same family as addr.
func isSiblingAddress(other, addr netip.Addr, inside []netip.Addr) bool {
	return other.Is4() == addr.Is4() && slices.Contains(inside, other)
}

// isOnlyCandidate reports whether no other address of addr's family is in one of the node's ranges.
func (a *addressing) isOnlyCandidate(addr netip.Addr, all []netip.Addr) bool {
	return !slices.ContainsFunc(all, func(other netip.Addr) bool {
		return a.isInRange(other) && other != addr && other.Is4() == addr.Is4()
	})
}

// gateways returns the gateways of a pod IP, given the link's addresses. These take precedence over the conflist,
// which may have changed since the ADD.
func (a *addressing) gateways(addr netip.Addr, has []netip.Prefix) []netip.Prefix {
	found := slices.DeleteFunc(slices.Clone(has), func(p netip.Prefix) bool {
		return !p.IsSingleIP() || p.Addr().Is4() != addr.Is4()
	})

	subnet, ok := a.subnetOf(addr)
	if !ok {
		return found
	}
	if configured := hostPrefix(a.plugin.gateway(subnet)); len(found) == 0 || slices.Contains(found, configured) {
		return []netip.Prefix{configured}
	}
	return found
}

// unansweredGateways returns the gateways of an IPv4 pod IP that a link would not answer for with arp_ignore=2, given
// the link's addresses. They have the length of the pod's subnet.
func (a *addressing) unansweredGateways(pod podAddress, has []netip.Prefix) (unanswered []netip.Prefix) {
	subnet, _ := a.subnetOf(pod.ip.Addr())
	for _, gateway := range pod.gateways {
		answers := func(p netip.Prefix) bool { return p.Addr() == gateway.Addr() && p.Contains(pod.ip.Addr()) }
		if subnet.Contains(gateway.Addr()) && !slices.ContainsFunc(has, answers) {
			unanswered = append(unanswered, netip.PrefixFrom(gateway.Addr(), subnet.Bits()))
		}
	}
	return unanswered
}

// leases are the leases of a network.
type leases struct {
	holders map[netip.Addr]ipam.Owner
	byOwner map[ipam.Owner][]netip.Addr
}

// readLeases returns the leases in host-local's directory, and none for an IPAM plugin that doesn't use it.
func (a *addressing) readLeases(ctx context.Context, network string) (leases, error) {
	all := leases{map[netip.Addr]ipam.Owner{}, map[ipam.Owner][]netip.Addr{}}
	if !a.plugin.ipam.UsesStore(network) {
		return all, nil
	}

	store, err := a.plugin.ipam.Store(network)
	if err != nil {
		return all, fmt.Errorf("read leases: %w", err)
	}

	err = store.View(ctx, func(tx ipam.ReadTx) error {
		for r := range tx.All() { //nolint:errcheck // an unreadable lease has the zero owner
			all.holders[r.Address] = r.Owner
			all.byOwner[r.Owner] = append(all.byOwner[r.Owner], r.Address)
		}
		return nil
	})
	if err != nil {
		return all, fmt.Errorf("read leases: %w", err)
	}
	return all, nil
}
