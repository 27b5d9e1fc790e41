package overlay

import (
	"cmp"
	"net/netip"
	"slices"
)

// A position is the place of a node behind NAT. It only depends on the source, so two nodes always agree on the
// addresses between them. Subnets cannot tell that: two sites may use the same private range.
type position struct {
	site    string
	private netip.Addr // the first private address; invalid: none
}

// inside returns the address at which the nodes of its site reach a node.
func (v *verdict) inside() netip.Addr { return cmp.Or(v.private, v.Underlay) }

// together reports whether two nodes are in one site. Nodes without a site are, if they share their public address.
func (v *verdict) together(o *verdict) bool {
	return v.site == o.site && (v.site != "" || v.Underlay.IsValid() && v.Underlay == o.Underlay)
}

// mayShare reports whether two nodes with the same public address are different hosts behind NAT.
func (v *verdict) mayShare(o *verdict) bool {
	return v.inside() != o.inside() || v.site != o.site && v.private.IsValid()
}

// usePrivate replaces the public address of a peer. An invalid address means that this host cannot dial the peer.
func (p *Peer) usePrivate(a netip.Addr) { p.Underlay, p.Public, p.Private = a, p.Underlay, true }

// main returns the address that decides the family of a node: the public one, or the private one of a node that may
// only dial out. It is invalid if the node is not usable.
func (p AddressPolicy) main(n Node) netip.Addr {
	addresses := n.Addresses
	if p.roaming && len(addresses) == 0 {
		addresses = n.Private
	}
	a, _ := p.choose(addresses)
	return a
}

// private returns the addresses from which a node may send if its host lacks the public one, the preferred one first.
// Within only orders them, because it has to select the public addresses. It omits addresses in the node's Pod CIDRs,
// which some sources take from the bridge.
func (p AddressPolicy) private(n Node, pods []netip.Prefix) (found []netip.Addr) {
	if len(n.Addresses) < 2 && len(n.Private) == 0 {
		return nil
	}
	main := p.main(n)
	for _, s := range slices.Concat(n.Private, n.Addresses) {
		a, ok := parseAddress(s)
		if ok && a.BitLen() == main.BitLen() && (a != main || len(n.Addresses) == 0) {
			found = append(found, a)
		}
		if len(found) == mostPrivate {
			break
		}
	}
	found = slices.DeleteFunc(found, func(a netip.Addr) bool {
		return slices.ContainsFunc(pods, func(cidr netip.Prefix) bool { return cidr.Contains(a) })
	})
	slices.SortStableFunc(found, func(a, b netip.Addr) int { return cmp.Compare(uint(p.rank(a)), uint(p.rank(b))) })
	return found
}

// mostPrivate limits the private addresses of a node that count, and so the cost of a faulty node.
const mostPrivate = 64

// A sender is an address from which the own node has sent, while the source had these addresses for the node.
type sender struct {
	from      netip.Addr
	addresses []string
}

// locate gives the own node the address of this host, and records it for the next plan.
func (h *hostSide) locate(c *candidate) {
	from := h.sendsFrom(c)
	if from != c.Underlay {
		h.self.usePrivate(from)
	}
	if h.local.has(from) {
		h.sender = sender{from, c.node.Addresses}
	}
}

// sendsFrom returns the address of the own node on this host: the public one, or else the first private one that the
// host has. If it has none, the result is the address that the backend reports as missing.
func (h *hostSide) sendsFrom(c *candidate) netip.Addr {
	public, private := c.Underlay, h.policy.addresses().private(*c.node, c.parsed.PodCIDRs)
	if c.site != "" {
		private = private[:min(len(private), 1)] // the other nodes of the site expect this one
	}
	last, there := h.sender.from, slices.IndexFunc(private, h.local.has)
	switch {
	case h.local.has(public):
		return public
	case slices.Equal(h.sender.addresses, c.node.Addresses) && last.IsValid() &&
		(last == public || slices.Contains(private, last)):
		return last // a host that loses an address has a fault, and has not moved behind NAT
	case h.local.onLink(public) && len(c.node.Private) == 0:
		return public // NAT does not translate between neighbors, so the address is out of date
	case there >= 0:
		return private[there]
	}
	return cmp.Or(public, c.private)
}

// ownSite reports the faults of the own node that concern sites.
func (h *hostSide) ownSite(v *verdict) {
	if v.site != "" && v.private.IsValid() && len(h.local.Addresses) > 0 && !h.local.has(v.private) {
		v.note(problem(v.Name, NotHere, "private address", v.private.String(),
			"is not on this host, but the nodes of site %q send to it; correct the node's addresses", v.site))
	}
	if v.site == "" && v.Public.IsValid() && (h.policy.DirectOnLink || h.policy.AlwaysDirect) {
		v.note(problem(v.Name, NoSite, "address", v.Public.String(),
			"is translated to %v, and direct paths do not pass NAT; give the node a site, so that other sites tunnel to it",
			v.Underlay))
	}
}

// route chooses the address of a peer and the path to it.
func (h *hostSide) route(v *verdict) {
	together := h.own.together(v)
	switch {
	case together && v.private.IsValid():
		v.usePrivate(v.private)
	case !v.Underlay.IsValid():
		v.usePrivate(netip.Addr{})
	}
	if h.self.Private && v.Underlay == h.self.Underlay {
		v.note(problem(v.Name, DuplicateAddress, "address", v.Underlay.String(),
			"is the private address of this host; give the node a public one").with(h.self.Name))
		v.Underlay, v.Private, v.rejected = netip.Addr{}, true, !h.policy.Roaming
	}
	if v.Underlay.IsValid() && (together || v.site == h.own.site && !h.self.Private) {
		v.Path = h.policy.path(h.self.Underlay, v.Underlay, h.local)
	}
}
