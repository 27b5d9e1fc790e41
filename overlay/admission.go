package overlay

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
)

// A verdict is the outcome of checking a node: the peer that it becomes, and a problem for each value that was dropped.
// Copies share their slices, which are never modified.
type verdict struct {
	Peer // Underlay is the public IP, if any, until hostSide.resolve replaces it
	position
	problems []Problem
	rejected bool // cannot be a peer
}

// addProblems records problems. Each call copies the earlier ones, so a loop should collect its problems first.
func (v *verdict) addProblems(ps ...Problem) { v.problems = append(slices.Clip(v.problems), ps...) }

// reject records a problem that excludes the whole node.
func (v *verdict) reject(p Problem) {
	v.addProblems(p)
	v.rejected = true
}

func (v *verdict) equal(o *verdict) bool {
	return v.Peer.Equal(o.Peer) && v.position == o.position && v.rejected == o.rejected &&
		slices.Equal(v.problems, o.problems)
}

// A candidate is a node that may become a peer.
type candidate struct {
	*verdict          // after conflicts with older nodes are settled; the same as parsed if there are none
	parsed   *verdict // for the node in isolation; never modified
	node     *Node    // shared with the nodeIndex
	serial   uint64   // breaks ties between identical nodes
	roams    bool     // see Policy.Roaming
	routed   bool     // It needs a Pod CIDR, see Policy.SkipPodCIDRs.
}

// byAge orders by creation time, then UID, then name. A node without a creation time counts as the youngest.
// The remaining fields are compared so that the order of the input never matters.
func byAge(a, b *candidate) int {
	x, y := a.node, b.node
	switch {
	case a == b:
		return 0
	case x.Created.IsZero() && !y.Created.IsZero():
		return 1
	case y.Created.IsZero() && !x.Created.IsZero():
		return -1
	}

	if order := cmp.Or(x.Created.Compare(y.Created), cmp.Compare(x.UID, y.UID)); order != 0 {
		return order
	}
	return cmp.Or(cmp.Compare(x.Name, y.Name), slices.Compare(x.Addresses, y.Addresses),
		slices.Compare(x.PodCIDRs, y.PodCIDRs), slices.Compare(x.Private, y.Private), cmp.Compare(x.Site, y.Site),
		cmp.Compare(x.Tunnel, y.Tunnel), cmp.Compare(x.MAC, y.MAC), compareData(x.Data, y.Data),
		cmp.Compare(a.serial, b.serial))
}

// evaluate admits or rejects a candidate. All older ones must have been evaluated, so that every host lets the older
// node win a conflict, and a new node never displaces it. A rejected candidate conflicts with nobody.
func (s *claims) evaluate(c *candidate) {
	draft := *c.parsed
	c.verdict = &draft

	s.checkIdentity(c)
	s.checkAddresses(c)
	if c.routed {
		s.checkPodCIDRs(c)
		c.rejected = c.rejected || len(c.PodCIDRs) == 0
	}

	if c.verdict.equal(c.parsed) { // the common case: keep only one copy
		c.verdict = c.parsed
	}
}

// checkIdentity rejects c if an older node has the same name, UID or tunnel MAC.
func (s *claims) checkIdentity(c *candidate) {
	always := func(*candidate) bool { return true }
	if other, ok := s.winner(c, always, s.names[c.Name]); ok {
		c.reject(problem(c.Name, BadName, "UID", c.UID, "an older node has the same name; rename one").with(other))
	}

	if c.UID == "" {
		return
	}
	if other, ok := s.winner(c, always, s.uids[c.UID]); ok {
		c.reject(problem(c.Name, BadUID, "UID", c.UID, "the older node %q has the same UID; recreate one of them",
			other).with(other))
	} else if other, ok := s.winner(c, always, s.macs[c.MAC]); ok {
		c.reject(c.macCollision(other))
	}
}

// macCollision returns the problem that an older node has c's MAC address. It names the field that the address comes
// from.
func (c *candidate) macCollision(other string) Problem {
	if c.node.MAC != "" {
		return problem(c.Name, MACCollision, "MAC address", c.node.MAC,
			"the older node %q has the same one; give each node its own", other).with(other)
	}
	return problem(c.Name, MACCollision, "UID", c.UID,
		"results in the tunnel MAC address %s, which the older node %q already uses; recreate this node",
		c.MAC, other).with(other)
}

// checkAddresses settles conflicts over c's IPs. Only a conflict over the public IP excludes the node.
func (s *claims) checkAddresses(c *candidate) {
	inSite := func(o *candidate, a netip.Addr) bool {
		return c.site != "" && c.site == o.site && (o.Underlay == a || o.private == a)
	}
	private := func(o *candidate) bool { return inSite(o, c.private) }
	if c.site != "" && s.addressTaken(c, c.private, private,
		"give each node in a site a unique address, or use a different name for each site") {
		c.site = ""
	}

	const distinct = "give each node a unique address, or list its unique address first"
	public := func(o *candidate) bool {
		if o.Underlay == c.Underlay {
			return !c.roams || !c.mayShare(o.verdict)
		}
		return o.Alternate == c.Underlay || inSite(o, c.Underlay)
	}
	if s.addressTaken(c, c.Underlay, public, distinct) {
		c.rejected = true
	}

	// The alternate IP is used only for direct paths, which stay within a site.
	alternate := func(o *candidate) bool {
		return o.Underlay == c.Alternate || (o.Alternate == c.Alternate && o.site == c.site)
	}
	if s.addressTaken(c, c.Alternate, alternate, distinct) {
		c.Alternate = netip.Addr{}
	}
}

// addressTaken reports whether an address of c lies in a Pod CIDR of an older node, or whether an older node has it.
// It records the problem.
func (s *claims) addressTaken(c *candidate, a netip.Addr, has func(*candidate) bool, fix string) bool {
	if !a.IsValid() {
		return false
	}

	p := hostPrefix(a)
	lists := s.overlapping(p)
	if other, ok := s.winner(c, func(o *candidate) bool { return overlapsOne(o.PodCIDRs, p) }, lists...); ok {
		c.addProblems(problem(c.Name, AddressInPods, "address", a.String(),
			"lies in a pod CIDR of the older node %q; use pod ranges that contain no node addresses", other).with(other))
		return true
	}

	other, ok := s.winner(c, has, lists...)
	if ok {
		c.addProblems(problem(c.Name, DuplicateAddress, "address", a.String(),
			"the older node %q has the same address; %s", other, fix).with(other))
	}
	return ok
}

// checkPodCIDRs drops c's conflicting Pod CIDRs. The rest stay, such as those of the other family.
func (s *claims) checkPodCIDRs(c *candidate) {
	var kept []netip.Prefix
	var found problemList
	for _, p := range c.PodCIDRs {
		other, kind := s.findConflict(c, kept, p)
		if kind == "" {
			kept = append(kept, p)
			continue
		}

		what := "overlaps a pod CIDR"
		if kind == PodCIDROnNode {
			what = "contains the address"
		}
		whose := fmt.Sprintf("of the older node %q", other)
		if other == c.Name {
			whose = "of the node itself"
		}
		found.add(c.Name, kind, p.String(), other, "%s %s; assign the node another one", what, whose)
	}

	c.addProblems(found.problems()...)
	c.PodCIDRs = kept
}

// findConflict returns the node that p conflicts with: an older node, or c itself. kept holds the Pod CIDRs of c that
// have been accepted so far.
func (s *claims) findConflict(c *candidate, kept []netip.Prefix, p netip.Prefix) (other, kind string) {
	other, kind = s.findHolder(c, p)
	switch {
	case kind != "":
		return other, kind
	case len(kept) > 0 && p.Overlaps(kept[len(kept)-1]): // they are in order, so the last is the nearest
		return c.Name, PodCIDROverlap
	case p.Contains(c.Underlay):
		return c.Name, PodCIDROnNode
	}
	return "", ""
}

// findHolder returns an older node whose Pod CIDRs (PodCIDROverlap) or addresses (PodCIDROnNode) overlap p.
func (s *claims) findHolder(c *candidate, p netip.Prefix) (other, kind string) {
	lists := s.overlapping(p)
	if other, ok := s.winner(c, func(o *candidate) bool { return overlapsOne(o.PodCIDRs, p) }, lists...); ok {
		return other, PodCIDROverlap
	}

	hasAddress := func(o *candidate) bool {
		all := o.addresses()
		return slices.ContainsFunc(all[:], p.Contains)
	}
	if other, ok := s.winner(c, hasAddress, lists...); ok {
		return other, PodCIDROnNode
	}
	return "", ""
}

// overlapsOne reports whether p overlaps one of the Pod CIDRs of an admitted node, which are in order and do not
// overlap each other.
func overlapsOne(cidrs []netip.Prefix, p netip.Prefix) bool {
	i, _ := slices.BinarySearchFunc(cidrs, p, comparePrefix)
	return slices.ContainsFunc(cidrs[max(i-1, 0):min(i+1, len(cidrs))], p.Overlaps)
}
