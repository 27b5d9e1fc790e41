package overlay

import (
	"cmp"
	"net/netip"
	"slices"
)

// A position locates a node behind NAT. It depends only on the source, so two nodes always agree on which IPs to use
// with each other. Subnets can't decide that, because two sites may use the same private range.
type position struct {
	site    string
	private netip.Addr // the first private address; invalid: none
}

// siteAddress returns the IP at which other nodes of the same site reach this one.
func (v *verdict) siteAddress() netip.Addr { return cmp.Or(v.private, v.Underlay) }

// sameSite reports whether two nodes are in one site. Nodes that name no site are if they share a public IP.
func (v *verdict) sameSite(o *verdict) bool {
	samePublicIP := v.Underlay.IsValid() && v.Underlay == o.Underlay
	return v.site == o.site && (v.site != "" || samePublicIP)
}

// mayShare reports whether two nodes with the same public address are different hosts behind NAT.
func (v *verdict) mayShare(o *verdict) bool {
	return v.siteAddress() != o.siteAddress() || (v.site != o.site && v.private.IsValid())
}

// usePrivate replaces the public address of a peer. An invalid address means that this host cannot dial the peer.
func (p *Peer) usePrivate(a netip.Addr) {
	p.Public = p.Underlay
	p.Underlay = a
	p.Private = true
}

// primaryIP returns the IP that decides a node's family: the public one, or the private one of a node that may
// only dial out. It is invalid if the node is not usable.
func (p AddressPolicy) primaryIP(n Node) netip.Addr {
	addresses := n.Addresses
	if p.roaming && len(addresses) == 0 {
		addresses = n.Private
	}
	a, _ := p.choose(addresses)
	return a
}

// privateIPs returns the IPs from which a node may send if its host lacks the public one, best first. Within orders
// them but doesn't filter them, because its job is to select the public IPs. IPs in the node's own Pod CIDRs are
// omitted; some sources pick those up from the bridge.
func (p AddressPolicy) privateIPs(n Node, pods []netip.Prefix) (found []netip.Addr) {
	if len(n.Addresses) < 2 && len(n.Private) == 0 {
		return nil
	}

	main := p.primaryIP(n)
	for _, s := range slices.Concat(n.Private, n.Addresses) {
		a, ok := parseAddress(s)
		if ok && a.BitLen() == main.BitLen() && (a != main || len(n.Addresses) == 0) {
			found = append(found, a)
		}
		if len(found) == maxPrivate {
			break
		}
	}

	found = slices.DeleteFunc(found, func(a netip.Addr) bool {
		return slices.ContainsFunc(pods, func(cidr netip.Prefix) bool { return cidr.Contains(a) })
	})

	// As a uint, the negative rank of an IP outside Within sorts last.
	slices.SortStableFunc(found, func(a, b netip.Addr) int { return cmp.Compare(uint(p.rank(a)), uint(p.rank(b))) })
	return found
}

// maxPrivate limits how many private IPs of a node are considered, which bounds the cost of a faulty node.
const maxPrivate = 64

// A sender records the IP that the local node sent from, and the addresses that the source listed for it at the time.
type sender struct {
	from      netip.Addr
	addresses []string
}

// locateSelf sets the local node's underlay IP to the one that this host sends from, and records it for the next plan.
func (h *hostSide) locateSelf(c *candidate) {
	from := h.sendsFrom(c)
	if from != c.Underlay {
		h.self.usePrivate(from)
	}
	if c.site != "" && from != c.private {
		h.self.SiteAddress = c.private
	}
	if h.local.has(from) {
		h.sender = sender{from: from, addresses: c.node.Addresses}
	}
}

// sendsFrom returns the address of the local node on this host: the public one, or else the first private one that the
// host has. If it has none, the result is the address that the backend reports as missing.
func (h *hostSide) sendsFrom(c *candidate) netip.Addr {
	public := c.Underlay
	private := h.policy.addressPolicy().privateIPs(*c.node, c.parsed.PodCIDRs)
	if c.site != "" {
		private = private[:min(len(private), 1)] // the other nodes of the site expect this one
	}

	last := h.sender.from
	onHost := slices.IndexFunc(private, h.local.has)
	switch {
	case h.local.has(public):
		return public
	case slices.Equal(h.sender.addresses, c.node.Addresses) && last.IsValid() &&
		(last == public || slices.Contains(private, last)):
		return last // a host that loses an address has a fault, and has not moved behind NAT
	case h.local.onLink(public) && len(c.node.Private) == 0:
		return public // NAT does not translate between neighbors, so the address is out of date
	case onHost >= 0:
		return private[onHost]
	}
	return cmp.Or(public, c.private)
}

// checkLocalSite records problems with the local node's site and private IP.
func (h *hostSide) checkLocalSite(v *verdict) {
	if v.site != "" && v.private.IsValid() && len(h.local.Addresses) > 0 && !h.local.has(v.private) {
		v.addProblems(problem(v.Name, NotHere, "private address", v.private.String(),
			"is not on this host, but the nodes of site %q send to it; correct the node's addresses", v.site))
	}

	if v.site == "" && v.Public.IsValid() && (h.policy.DirectOnLink || h.policy.AlwaysDirect) {
		v.addProblems(problem(v.Name, NoSite, "address", v.Public.String(),
			"is translated to %v, and direct paths do not work through NAT; "+
				"give the node a site, so that other sites tunnel to it",
			v.Underlay))
	}
}

// chooseRoute chooses a peer's underlay IP and the path to it.
func (h *hostSide) chooseRoute(v *verdict) {
	sameSite := h.own.sameSite(v)
	switch {
	case sameSite && v.private.IsValid():
		v.usePrivate(v.private)
	case !v.Underlay.IsValid():
		v.usePrivate(netip.Addr{})
	}

	if h.self.Private && v.Underlay == h.self.Underlay {
		v.addProblems(problem(v.Name, DuplicateAddress, "address", v.Underlay.String(),
			"is the private address of this host; give the node a public one").with(h.self.Name))
		v.Underlay = netip.Addr{}
		v.Private = true
		v.rejected = !h.policy.Roaming
	}

	// Direct paths can't cross NAT.
	noNAT := sameSite || (v.site == h.own.site && !h.self.Private)
	if v.Underlay.IsValid() && noNAT {
		v.Path = h.policy.path(h.self.Underlay, v.Underlay, h.local)
	}
}
