package overlay

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
)

// A nodeIndex has the records of the nodes in use, and finds the names whose nodes need a new plan.
type nodeIndex struct {
	records   map[string]record
	taken     map[string]int             // number of nodes for which the source has an address or a Pod CIDR
	retainers map[string]map[string]bool // names of the records with gaps that have an address or a Pod CIDR
	changed   map[string]struct{}
}

func newNodeIndex() *nodeIndex {
	return &nodeIndex{
		records: map[string]record{}, taken: map[string]int{}, retainers: map[string]map[string]bool{},
		changed: map[string]struct{}{},
	}
}

// set replaces the record of a name. The zero record deletes it.
func (s *nodeIndex) set(name string, r record) {
	old := s.records[name]
	s.records[name] = r
	if r.delivered == nil {
		delete(s.records, name)
	}
	if slices.EqualFunc(old.delivered, r.delivered, Node.Equal) && old.full.Equal(r.full) {
		return
	}
	s.count(name, old, -1)
	s.count(name, r, 1)
	s.changed[name] = struct{}{}
}

// replace replaces all records.
func (s *nodeIndex) replace(records map[string]record) {
	for name := range s.records {
		if _, stays := records[name]; !stays {
			s.set(name, record{})
		}
	}
	for name, r := range records {
		s.set(name, r)
	}
}

// count adds (1) or removes (-1) the values of a record.
func (s *nodeIndex) count(name string, r record, by int) {
	for _, n := range r.delivered {
		for _, value := range slices.Concat(n.Addresses, n.PodCIDRs) {
			s.taken[value] += by
			if s.taken[value] == 0 {
				delete(s.taken, value)
			}
			for retainer := range s.retainers[value] {
				s.changed[retainer] = struct{}{}
			}
		}
	}
	if !r.hasGaps() {
		return
	}
	for _, value := range slices.Concat(r.full.Addresses, r.full.PodCIDRs) {
		switch retainers := s.retainers[value]; {
		case by < 0:
			delete(retainers, name)
			if len(retainers) == 0 {
				delete(s.retainers, value)
			}
		case retainers == nil:
			s.retainers[value] = map[string]bool{name: true}
		default:
			retainers[name] = true
		}
	}
}

// endMoves ends the gaps of nodes that have moved to the other family. The own node has moved if the host has the
// address that the source delivers, and lacks the earlier one. The earlier addresses of peers are useless when the own
// tunnel has left their family.
func (s *nodeIndex) endMoves(local Local, policy AddressPolicy, hostChanged bool) {
	_, ownChanged := s.changed[local.NodeName]
	if ownChanged || hostChanged {
		has := func(n Node) bool {
			return local.has(policy.main(n)) || slices.ContainsFunc(policy.private(n, nil), local.has)
		}
		s.endMove(local.NodeName, policy, func(last, now Node) bool { return has(now) && !has(last) })
	}
	own := policy.main(s.records[local.NodeName].full)
	if !own.IsValid() || policy.prefers(own) {
		return
	}
	names := maps.Keys(s.changed)
	if ownChanged || hostChanged {
		names = maps.Keys(s.records)
	}
	for _, name := range slices.Collect(names) {
		s.endMove(name, policy, func(last, now Node) bool { return policy.main(last).Is4() != policy.main(now).Is4() })
	}
}

// endMove forgets the earlier addresses of a node, if the source has a usable one and the node has moved there.
func (s *nodeIndex) endMove(name string, policy AddressPolicy, moved func(last, now Node) bool) {
	r := s.records[name]
	if !r.hasGaps() {
		return
	}
	if policy.main(r.delivered[0]).IsValid() && moved(r.full, r.delivered[0]) {
		r.full.takeAddresses(r.delivered[0])
		s.set(name, r)
	}
}

// release forgets the earlier values of a node that have caused a conflict with the present value of another one,
// and reports whether there were any. Equal values do not get that far, see [nodeIndex.nodes].
func (s *nodeIndex) release(conflict Problem) bool {
	r := s.records[conflict.Other]
	if !r.hasGaps() || conflict.Node == conflict.Other || s.records[conflict.Node].hasGaps() {
		return false
	}
	disputed := func(value string) bool { return prefixOf(value).Overlaps(prefixOf(conflict.Value)) }
	delivered := r.delivered[0]
	switch {
	case slices.ContainsFunc(slices.Concat(delivered.PodCIDRs, delivered.Addresses, delivered.Private), disputed):
		return false
	case slices.ContainsFunc(r.full.PodCIDRs, disputed):
		r.full.PodCIDRs = delivered.PodCIDRs
	case slices.ContainsFunc(slices.Concat(r.full.Addresses, r.full.Private), disputed):
		r.full.takeAddresses(delivered)
	default:
		return false
	}
	s.set(conflict.Other, r)
	return true
}

// prefixOf parses a prefix or an address. The result for another text does not overlap anything.
func prefixOf(s string) netip.Prefix {
	if a, err := netip.ParseAddr(s); err == nil {
		return hostPrefix(a)
	}
	p, _ := netip.ParsePrefix(s)
	return p
}

// take returns the nodes of the names that have changed since the last call.
func (s *nodeIndex) take(policy AddressPolicy) map[string][]Node {
	nodes := make(map[string][]Node, len(s.changed))
	for name := range s.changed {
		nodes[name], _ = s.nodes(name, policy)
	}
	s.changed = map[string]struct{}{}
	return nodes
}

// nodes returns the nodes of a name for planning, and a problem for each gap that is filled from earlier data.
// Addresses and Pod CIDRs that now belong to another node are not kept: they are reused after a node is really gone.
func (s *nodeIndex) nodes(name string, policy AddressPolicy) (nodes []Node, gaps []Problem) {
	r := s.records[name]
	if !r.hasGaps() {
		return r.delivered, nil
	}
	n, gaps := r.fill(s.taken, policy)
	return []Node{n}, gaps
}

// A record holds the nodes of one name. If a source reports no address of a node for a moment, it has lost data:
// the node did not move. The last data therefore stay in use until the source has new data.
type record struct {
	delivered []Node // as last delivered; several if the source has duplicates
	full      Node   // the last node, with missing fields filled from earlier ones
}

// next returns the record after the source has delivered n.
func (r record) next(n Node, policy AddressPolicy) record {
	if len(r.delivered) == 1 && n.Equal(r.delivered[0]) && n.Equal(r.full) {
		return record{delivered: r.delivered, full: r.full}
	}
	n = n.clone()
	full := n
	if len(r.delivered) == 1 {
		full = r.complete(n, policy)
	}
	return record{delivered: []Node{n}, full: full}
}

// complete returns n with missing fields filled from the earlier state of the same node.
func (r record) complete(n Node, policy AddressPolicy) Node {
	before := r.full
	if n.Equal(before) || before.UID == "" || n.UID != "" && n.UID != before.UID {
		return n
	}
	n.UID = before.UID
	if n.Created.IsZero() {
		n.Created = before.Created
	}
	now, last := policy.main(n), policy.main(before)
	// The loss of the preferred family is a gap, too. A network leaves a family by a change of the policy, or see
	// [nodeIndex.endMoves].
	if last.IsValid() && !now.IsValid() || policy.prefers(last) && !policy.prefers(now) {
		n.takeAddresses(before)
	}
	n.PodCIDRs = completePodCIDRs(n.PodCIDRs, before.PodCIDRs)
	return n
}

// completePodCIDRs returns the Pod CIDRs of now, and the earlier Pod CIDRs of a family that is missing in now.
// It adds earlier ones only if now is empty or has an invalid entry: a list of valid Pod CIDRs is complete.
func completePodCIDRs(now, before []string) []string {
	var usable, kept []string
	has := map[bool]bool{}
	ranges := special()
	for _, s := range now {
		if p, reason := parsePodCIDR(s, ranges); reason == "" {
			usable, has[p.Addr().Is4()] = append(usable, s), true
		}
	}
	if len(now) > 0 && len(usable) == len(now) {
		return now
	}
	for _, s := range before {
		if p, reason := parsePodCIDR(s, ranges); reason == "" && !has[p.Addr().Is4()] {
			kept = append(kept, s)
		}
	}
	if len(kept) == 0 {
		return now
	}
	return append(usable, kept...)
}

// hasGaps reports whether the source has less data about the node than the record.
func (r record) hasGaps() bool { return len(r.delivered) == 1 && !r.delivered[0].Equal(r.full) }

// fill returns the node completed from the record, with a problem for each field that the source lacks.
func (r record) fill(taken map[string]int, policy AddressPolicy) (n Node, gaps []Problem) {
	n = r.delivered[0]
	n.UID, n.Created = r.full.UID, r.full.Created
	if r.delivered[0].UID == "" {
		gaps = append(gaps, problem(n.Name, BadUID, "UID", "", "is missing; the last known, %q, %s", n.UID, retained))
	}
	free := func(now, known []string) bool {
		own := slices.Sorted(slices.Values(now))
		return !slices.ContainsFunc(known, func(s string) bool {
			_, isOwn := slices.BinarySearch(own, s)
			return taken[s] > 0 && !isOwn
		})
	}
	if a := policy.main(r.full); !n.sameAddresses(r.full) && free(n.Addresses, exclusive(r.full, policy)) {
		gaps = append(gaps, policy.lacks(n, familyOf(a), fmt.Sprintf("the last known, %v, %s", a, retained)))
		n.takeAddresses(r.full)
	}
	if !slices.Equal(n.PodCIDRs, r.full.PodCIDRs) && free(n.PodCIDRs, r.full.PodCIDRs) {
		kind := BadPodCIDR
		if len(n.PodCIDRs) == 0 {
			kind = NoPodCIDR
		}
		gaps = append(gaps, problem(n.Name, kind, "pod CIDRs", joinFew(n.PodCIDRs),
			"some are missing or cannot be used; the last known, %s, %s", joinFew(r.full.PodCIDRs), retained))
		n.PodCIDRs = r.full.PodCIDRs
	}
	return n, gaps
}

// exclusive returns the addresses of n that another node can only have if n has lost them. Other sites may have its
// private ones, and other nodes behind its NAT the public one.
func exclusive(n Node, policy AddressPolicy) []string {
	private := policy.private(n, nil)
	if policy.roaming && len(private) > 0 {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(n.Addresses), func(s string) bool {
		a, _ := parseAddress(s)
		return slices.Contains(private, a)
	})
}

const retained = "holds until the source has one again, or the node is deleted"

// lostSelf returns the problem of a list with the given number of nodes that lacks the own node, which an
// earlier list had.
func lostSelf(own string, listed int) Problem {
	return Problem{Node: own, Kind: NotHere, Value: own, Message: fmt.Sprintf(
		"node %q: is not among the nodes any more, which are %d now; "+
			"the nodes that were known before stay until a list has it again; "+
			"check that the source is complete", own, listed)}
}
