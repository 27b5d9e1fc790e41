package overlay

import (
	"net/netip"
	"slices"
)

// A planInput has the inputs of a plan besides the nodes.
type planInput struct {
	local  Local
	policy Policy
	roll   roll
	left   Parameters // former own parameters that other nodes may still assume
	sender sender     // the last own address that the host had
}

// hostSide applies the facts of this host to the verdicts, which are the same on all hosts.
type hostSide struct {
	planInput
	own  verdict // on the own node, as on all hosts; zero: not admitted
	self Peer    // the same, with the address of this host
	// destinations that the host reaches by other routes, and that the overlay must not redirect
	taken []netip.Prefix
	inUse map[netip.Prefix]bool // Pod CIDRs that stay in use despite such a destination
}

// newHostSide finds the own node among the candidates.
func newHostSide(v planInput, cs []*candidate, inUse map[netip.Prefix]bool) *hostSide {
	h := &hostSide{planInput: v, inUse: inUse}
	for _, c := range cs {
		if c.Name == v.local.NodeName && !c.rejected {
			h.own, h.self = *c.verdict, c.Peer
			h.locate(c)
		}
	}
	for _, p := range v.local.Underlay {
		if p.Bits() > 0 {
			h.taken = append(h.taken, p.Masked())
		}
	}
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
		h.ownAddress(&v)
		h.ownSite(&v)
	} else {
		h.family(&v, *c.node)
		h.route(&v)
	}
	if !v.rejected {
		h.podCIDRs(&v)
	}
	v.Tunnel = v.Tunnel.or(h.roll.assume(*c.node))
	if v.Name == h.local.NodeName {
		v.Tunnel = v.Tunnel.or(h.left)
	}
	return v
}

func (h *hostSide) ownAddress(v *verdict) {
	has := h.local.Underlay
	if len(has) > 0 && !slices.ContainsFunc(has, func(p netip.Prefix) bool { return p.Addr() == v.Underlay }) {
		v.reject(problem(v.Name, NotHere, "address", v.Underlay.String(),
			"is not on this host, which has %v; correct the node's addresses", has))
	}
}

// family rejects a peer whose tunnel has another family than the own tunnel.
func (h *hostSide) family(v *verdict, n Node) {
	own := h.self.Underlay
	switch {
	case !own.IsValid() || own.Is4() == v.inside().Is4():
	case v.Alternate.IsValid():
		v.reject(problem(v.Name, NoAddress, "address", v.Underlay.String(),
			"is its end of the tunnel, but this node lacks an %s address; give it one, or let all nodes prefer %s",
			familyOf(v.Underlay), familyOf(own)))
	default:
		v.reject(h.policy.addresses().lacks(n, familyOf(own),
			"give the node one, or let all nodes prefer a family that they all have"))
	}
}

// podCIDRs drops the Pod CIDRs that are valid in the network, but not on this host.
func (h *hostSide) podCIDRs(v *verdict) {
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
		found.add(v.Name, HostOverlap, p.String(), "", "overlaps %s, which this host reaches otherwise; %s", h.taken[i], fix)
		return !h.inUse[p]
	})
	if len(kept) < len(v.PodCIDRs) { // otherwise the peer shares the slice with its candidate
		v.PodCIDRs = kept
	}
	v.note(found.problems()...)
	v.rejected = len(v.PodCIDRs) == 0
}
