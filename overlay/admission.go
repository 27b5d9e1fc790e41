package overlay

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
)

// A verdict is a node as a peer, with the reasons for its omitted parts. Copies share their slices, which are
// never changed.
type verdict struct {
	Peer // Underlay is the public address, if any, until a hostSide has seen it
	position
	problems []Problem
	rejected bool // cannot be a peer
}

// note records problems. It copies the earlier ones, so a loop collects its problems first.
func (v *verdict) note(ps ...Problem) { v.problems = append(slices.Clip(v.problems), ps...) }

// reject records a problem that excludes the whole node.
func (v *verdict) reject(p Problem) {
	v.note(p)
	v.rejected = true
}

func (v *verdict) equal(o *verdict) bool {
	return v.Peer.Equal(o.Peer) && v.position == o.position && v.rejected == o.rejected &&
		slices.Equal(v.problems, o.problems)
}

// A candidate is a node that may become a peer.
type candidate struct {
	*verdict          // among the older nodes; the same as parsed unless there is a conflict
	parsed   *verdict // without other nodes; never changed
	node     *Node    // shared with the nodeIndex
	serial   uint64   // orders equal nodes
	roams    bool     // see Policy.Roaming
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
		cmp.Compare(x.Tunnel, y.Tunnel), compareData(x.Data, y.Data), cmp.Compare(a.serial, b.serial))
}

// evaluate decides on a candidate after all older ones, so that in a conflict the older node wins on every node of the
// network and a new node never replaces it. A rejected candidate does not conflict with others.
func (s *claims) evaluate(c *candidate) {
	draft := *c.parsed
	c.verdict = &draft
	s.identity(c)
	s.addresses(c)
	s.podCIDRs(c)
	c.rejected = c.rejected || len(c.PodCIDRs) == 0
	if c.verdict.equal(c.parsed) { // as for most nodes, which then keep one copy
		c.verdict = c.parsed
	}
}

func (s *claims) identity(c *candidate) {
	always := func(*candidate) bool { return true }
	if other, ok := s.winner(c, always, s.names[c.Name]); ok {
		c.reject(problem(c.Name, BadName, "UID", c.UID, "an older node has the same name; rename one").with(other))
	}
	if c.UID == "" {
		return
	}
	if other, ok := s.winner(c, func(o *candidate) bool { return o.UID == c.UID }, s.macs[c.MAC]); ok {
		c.reject(problem(c.Name, BadUID, "UID", c.UID, "the older node %q has the same; recreate one of them",
			other).with(other))
	} else if other, ok := s.winner(c, always, s.macs[c.MAC]); ok {
		c.reject(problem(c.Name, MACCollision, "UID", c.UID,
			"gives the tunnel address %s, which the older node %q has; recreate one of them", c.MAC, other).with(other))
	}
}

// addresses checks the addresses of c. Only a conflict of the public one excludes the node.
func (s *claims) addresses(c *candidate) {
	inSite := func(o *candidate, a netip.Addr) bool {
		return c.site != "" && c.site == o.site && (o.Underlay == a || o.private == a)
	}
	private := func(o *candidate) bool { return inSite(o, c.private) }
	if c.site != "" && s.addressTaken(c, c.private, private, "give each node of a site its own, or each site its name") {
		c.site = ""
	}
	const distinct = "give each node its own, or put the distinct one first"
	public := func(o *candidate) bool {
		if o.Underlay == c.Underlay {
			return !c.roams || !c.mayShare(o.verdict)
		}
		return o.Alternate == c.Underlay || inSite(o, c.Underlay)
	}
	if s.addressTaken(c, c.Underlay, public, distinct) {
		c.rejected = true
	}
	alternate := func(o *candidate) bool { // it only serves direct paths, which stay in a site
		return o.Underlay == c.Alternate || o.Alternate == c.Alternate && o.site == c.site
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
		c.note(problem(c.Name, AddressInPods, "address", a.String(),
			"lies in a pod CIDR of the older node %q; use ranges for pods that do not contain nodes", other).with(other))
		return true
	}
	other, ok := s.winner(c, has, lists...)
	if ok {
		c.note(problem(c.Name, DuplicateAddress, "address", a.String(),
			"the older node %q has the same; %s", other, fix).with(other))
	}
	return ok
}

// podCIDRs drops the conflicting Pod CIDRs; others, such as Pod CIDRs of the other family, stay.
func (s *claims) podCIDRs(c *candidate) {
	var kept []netip.Prefix
	var found problemList
	for _, p := range c.PodCIDRs {
		other, kind := s.conflict(c, kept, p)
		if kind == "" {
			kept = append(kept, p)
			continue
		}
		what := "overlaps one"
		if kind == PodCIDROnNode {
			what = "contains the address"
		}
		whose := fmt.Sprintf("of the older node %q", other)
		if other == c.Name {
			whose = "of the node itself"
		}
		found.add(c.Name, kind, p.String(), other, "%s %s; assign the node another one", what, whose)
	}
	c.note(found.problems()...)
	c.PodCIDRs = kept
}

// conflict returns the node that p conflicts with: an older node, or c itself, whose Pod CIDRs so far are kept.
func (s *claims) conflict(c *candidate, kept []netip.Prefix, p netip.Prefix) (other, kind string) {
	other, kind = s.holder(c, p)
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

// holder returns an older node whose Pod CIDRs (PodCIDROverlap) or addresses (PodCIDROnNode) overlap p.
func (s *claims) holder(c *candidate, p netip.Prefix) (other, kind string) {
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
