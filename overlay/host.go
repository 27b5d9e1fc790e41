package overlay

import (
	"net/netip"
	"slices"
)

// A planInput has the inputs of a plan besides the nodes.
type planInput struct {
	local    Local
	policy   Policy
	rollout  rollout    // of this node's tunnel parameters
	previous Parameters // this node's previous parameters, which other nodes may still assume
	sender   sender     // the last of this node's IPs that was seen on the host
}

// hostSide applies this host's addresses and routes to the verdicts, which are otherwise the same on all hosts.
type hostSide struct {
	planInput
	own  verdict // the local node as all hosts see it; zero if it wasn't admitted
	self Peer    // the local node, with the IP that this host sends from

	// taken lists the destinations that the host reaches by other routes. The overlay must not redirect them.
	taken []netip.Prefix
	inUse map[netip.Prefix]bool // Pod CIDRs that stay in use despite such a destination
}

// newHostSide finds the local node among the candidates.
func newHostSide(v planInput, cs []*candidate, inUse map[netip.Prefix]bool) *hostSide {
	h := &hostSide{planInput: v, inUse: inUse}
	for _, c := range cs {
		if c.Name == v.local.NodeName && !c.rejected {
			h.own = *c.verdict
			h.self = c.Peer
			h.locateSelf(c)
		}
	}

	for _, p := range v.local.Underlay {
		if p.Bits() > 0 {
			h.taken = append(h.taken, p.Masked())
		}
	}

	// A route around or inside a local Pod CIDR is no conflict, because the kernel picks the longest prefix.
	for _, p := range v.local.HostRoutes {
		p = p.Masked()
		nested := func(own netip.Prefix) bool { return p.Overlaps(own) && p != own }
		if !slices.ContainsFunc(h.self.PodCIDRs, nested) {
			h.taken = append(h.taken, p)
		}
	}
	return h
}

// resolve returns the verdict on c for this host.
func (h *hostSide) resolve(c *candidate) verdict {
	v := *c.verdict
	if v.rejected {
		return v
	}

	if v.Name == h.local.NodeName {
		v.Peer = h.self
		h.checkLocalAddress(&v)
		h.checkLocalSite(&v)
	} else {
		h.checkFamily(&v, *c.node)
		h.chooseRoute(&v)
	}
	if !v.rejected && c.routed {
		h.checkPodCIDRs(&v)
	}

	v.Tunnel = v.Tunnel.or(h.rollout.assume(*c.node))
	if v.Name == h.local.NodeName {
		v.Tunnel = v.Tunnel.or(h.previous)
	}
	return v
}

// checkLocalAddress rejects the local node if Local.Underlay is set and lacks its IP.
func (h *hostSide) checkLocalAddress(v *verdict) {
	has := h.local.Underlay
	if len(has) > 0 && !slices.ContainsFunc(has, func(p netip.Prefix) bool { return p.Addr() == v.Underlay }) {
		v.reject(problem(v.Name, NotHere, "address", v.Underlay.String(),
			"is not on this host, which has %v; correct the node's addresses", has))
	}
}

// checkFamily rejects a peer whose tunnel uses a different IP family from ours.
func (h *hostSide) checkFamily(v *verdict, n Node) {
	own := h.self.Underlay
	switch {
	case !own.IsValid() || own.Is4() == v.siteAddress().Is4():
	case v.Alternate.IsValid():
		v.reject(problem(v.Name, NoAddress, "address", v.Underlay.String(),
			"is that node's tunnel endpoint, but this node has no %s address; add one, or configure all nodes to prefer %s",
			familyOf(v.Underlay), familyOf(own)))
	default:
		v.reject(h.policy.addressPolicy().missingFamily(n, familyOf(own),
			"give the node one, or configure all nodes to prefer an IP family that they all have"))
	}
}

// checkPodCIDRs drops the Pod CIDRs that overlap this host's other routes, unless they are already in use.
func (h *hostSide) checkPodCIDRs(v *verdict) {
	var found problemList
	kept := slices.DeleteFunc(slices.Clone(v.PodCIDRs), func(p netip.Prefix) bool {
		i := slices.IndexFunc(h.taken, p.Overlaps)
		if i < 0 {
			return false
		}

		fix := "assign the node another one"
		if h.inUse[p] {
			fix = "it stays in use; remove that route or address, or " + fix
		}
		found.add(v.Name, HostOverlap, p.String(), "", "overlaps %s, which this host already routes elsewhere; %s",
			h.taken[i], fix)
		return !h.inUse[p]
	})

	if len(kept) < len(v.PodCIDRs) { // otherwise the peer shares the slice with its candidate
		v.PodCIDRs = kept
	}
	v.addProblems(found.problems()...)
	v.rejected = len(v.PodCIDRs) == 0
}
