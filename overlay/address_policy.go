package overlay

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// Policy chooses the addresses of nodes and the paths between them. It must be the same on all nodes. The zero value
// tunnels to the first IPv4 address of every peer, or to the first IPv6 address in a network without IPv4.
type Policy struct {
	// DirectOnLink sends packets for peers in a subnet of Local.Underlay or Local.OnLink without encapsulation.
	DirectOnLink bool
	// AlwaysDirect sends packets for all peers without encapsulation. All nodes must be on one link, in any subnets.
	AlwaysDirect bool
	// Address chooses among the addresses of a node; nil is like its zero value. Do not change it while it is in use.
	Address *AddressPolicy
	// Roaming admits nodes that share a public address, and nodes with only private addresses. A [Tracker] sets it
	// for a backend with [Description].Roaming.
	Roaming bool
	// SkipPodCIDRs is for a network that does not route to the pods, such as one beside the cluster's pod network. Nodes
	// then need no Pod CIDRs, those that they have are ignored, and each [Peer] has none.
	SkipPodCIDRs bool
}

// An AddressPolicy chooses one unicast address of each family among the Addresses of a [Node]: by default the first.
type AddressPolicy struct {
	Family Family
	// Within limits the choice to these prefixes; an earlier prefix is preferred. Empty: any address.
	Within []netip.Prefix

	roaming, skipPodCIDRs bool // These are copied from the Policy.
}

// Family chooses the family of the tunnel for a dual-stack node. Two nodes are peers only if the result is the
// same for both.
type Family int

// The choices of a family.
const (
	PreferIPv4 Family = iota // IPv6 for a node without an IPv4 address
	PreferIPv6               // IPv4 for a node without an IPv6 address
	OnlyIPv4                 // IPv6 addresses are ignored
	OnlyIPv6                 // IPv4 addresses are ignored
)

// addressPolicy returns Address or its default, with the unexported fields filled in.
func (p Policy) addressPolicy() (a AddressPolicy) {
	if p.Address != nil {
		a = *p.Address
	}
	a.roaming = p.Roaming
	a.skipPodCIDRs = p.SkipPodCIDRs
	return a
}

// path chooses the path to a peer.
func (p Policy) path(own, peer netip.Addr, l Local) Path {
	if slices.Contains(l.OffLink, own) {
		return Tunnel
	}
	if p.AlwaysDirect || (p.DirectOnLink && l.onLink(peer)) {
		return Direct
	}
	return Tunnel
}

// prefers reports whether a is a valid address of the preferred family.
func (p AddressPolicy) prefers(a netip.Addr) bool {
	return a.IsValid() && a.Is6() == (p.Family == PreferIPv6 || p.Family == OnlyIPv6)
}

// choose picks a node's underlay IP, and its IP in the other family. Either may be invalid.
func (p AddressPolicy) choose(addresses []string) (underlay, alternate netip.Addr) {
	for _, s := range addresses {
		a, ok := parseAddress(s)
		if !ok || p.rank(a) < 0 {
			continue
		}

		best := &alternate
		if p.prefers(a) {
			best = &underlay
		}
		if !best.IsValid() || p.rank(a) < p.rank(*best) {
			*best = a
		}
	}

	switch {
	case p.Family == OnlyIPv4 || p.Family == OnlyIPv6:
		return underlay, netip.Addr{}
	case !underlay.IsValid():
		return alternate, netip.Addr{}
	}
	return underlay, alternate
}

// parseAddress parses an address, and reports whether a node can have it.
func parseAddress(s string) (netip.Addr, bool) {
	a, err := netip.ParseAddr(s)
	return a, err == nil && a.IsGlobalUnicast() && !a.Is4In6() && a.Zone() == ""
}

// rank is lower for a better address, and negative for an address outside of Within.
func (p AddressPolicy) rank(a netip.Addr) int {
	if len(p.Within) == 0 {
		return 0
	}
	return slices.IndexFunc(p.Within, func(within netip.Prefix) bool { return within.Contains(a) })
}

// noAddress returns the problem of a node without a usable address. An address written as a prefix is most
// likely a mistake.
func (p AddressPolicy) noAddress(n Node) Problem {
	for _, s := range n.Addresses {
		bare, _, found := strings.Cut(s, "/")
		if a, _ := p.choose([]string{bare}); found && a.IsValid() {
			return problem(n.Name, NoAddress, "address", s, "has a prefix length; write %s", bare)
		}
	}

	if a, _ := p.choose(n.Private); a.IsValid() && len(n.Addresses) == 0 && !p.roaming {
		return problem(n.Name, NoAddress, "address", a.String(),
			"is private, and the backend needs a public one; give the node an address that the other nodes can reach")
	}

	family := "IPv4 or IPv6"
	switch p.Family {
	case OnlyIPv4:
		family = "IPv4"
	case OnlyIPv6:
		family = "IPv6"
	}
	return p.missingFamily(n, family, "give the node an address that the other nodes can reach")
}

// missingFamily returns the problem of a node that has no address of the given family.
func (p AddressPolicy) missingFamily(n Node, family, fix string) Problem {
	within := ""
	if len(p.Within) > 0 {
		within = fmt.Sprintf(" in %v", p.Within)
	}
	return problem(n.Name, NoAddress, "addresses", joinFew(n.Addresses),
		"do not contain an %s unicast address%s; %s", family, within, fix)
}

func familyOf(a netip.Addr) string {
	if a.Is4() {
		return "IPv4"
	}
	return "IPv6"
}
