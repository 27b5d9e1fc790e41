package overlay

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
)

// A nodeIndex holds the records of the nodes in use, and tracks which names need planning again.
type nodeIndex struct {
	records   map[string]record
	taken     map[string]int             // by IP, Pod CIDR or MAC: how many nodes the source lists it for
	retainers map[string]map[string]bool // by IP, Pod CIDR or MAC: the names of the records with gaps that hold it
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

	s.countValues(name, old, -1)
	s.countValues(name, r, 1)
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

// countValues updates taken and retainers for a record that is added (by is 1) or removed (by is -1).
func (s *nodeIndex) countValues(name string, r record, by int) {
	for _, n := range r.delivered {
		for _, value := range slices.Concat(n.Addresses, n.PodCIDRs, givenMAC(n)) {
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
	for _, value := range slices.Concat(r.full.Addresses, r.full.PodCIDRs, givenMAC(r.full)) {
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

// givenMAC returns a node's MAC in its canonical spelling, or nothing if it is empty or invalid.
func givenMAC(n Node) []string {
	if n.MAC == "" {
		return nil
	}

	mac, reason := parseMAC(n.MAC)
	if reason != "" {
		return nil
	}
	return []string{mac.String()}
}

// hasInvalidMAC reports whether a node sets a MAC that cannot be used.
func hasInvalidMAC(n Node) bool { return n.MAC != "" && givenMAC(n) == nil }

// endMoves drops the last known IPs of nodes that have moved to the other IP family. The local node has moved if the
// host has the IP that the source now delivers, and no longer has the old one. The peers' old IPs are useless once our
// tunnel has left their family.
func (s *nodeIndex) endMoves(local Local, policy AddressPolicy, hostChanged bool) {
	_, ownChanged := s.changed[local.NodeName]
	if ownChanged || hostChanged {
		has := func(n Node) bool {
			return local.has(policy.primaryIP(n)) || slices.ContainsFunc(policy.privateIPs(n, nil), local.has)
		}
		s.endMove(local.NodeName, policy, func(last, next Node) bool { return has(next) && !has(last) })
	}

	own := policy.primaryIP(s.records[local.NodeName].full)
	if !own.IsValid() || policy.prefers(own) {
		return
	}

	names := maps.Keys(s.changed)
	if ownChanged || hostChanged {
		names = maps.Keys(s.records)
	}
	changedFamily := func(last, next Node) bool { return policy.primaryIP(last).Is4() != policy.primaryIP(next).Is4() }
	for _, name := range slices.Collect(names) {
		s.endMove(name, policy, changedFamily)
	}
}

// endMove forgets the earlier addresses of a node, if the source has a usable one and the node has moved there.
func (s *nodeIndex) endMove(name string, policy AddressPolicy, moved func(last, next Node) bool) {
	r := s.records[name]
	if !r.hasGaps() {
		return
	}

	if policy.primaryIP(r.delivered[0]).IsValid() && moved(r.full, r.delivered[0]) {
		r.full.takeAddresses(r.delivered[0])
		s.set(name, r)
	}
}

// releaseConflicting drops a node's last known values if they overlap another node's current ones, and reports whether
// it did. Identical values never get this far, see [nodeIndex.nodes].
func (s *nodeIndex) releaseConflicting(conflict Problem) bool {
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

// prefixOf parses a prefix or an IP. For anything else it returns an invalid prefix, which overlaps nothing.
func prefixOf(s string) netip.Prefix {
	if a, err := netip.ParseAddr(s); err == nil {
		return hostPrefix(a)
	}
	p, _ := netip.ParsePrefix(s)
	return p
}

// takeChanged returns the nodes that have changed since the last call, by name.
func (s *nodeIndex) takeChanged(policy AddressPolicy) map[string][]Node {
	nodes := make(map[string][]Node, len(s.changed))
	for name := range s.changed {
		nodes[name], _ = s.nodes(name, policy)
	}
	s.changed = map[string]struct{}{}
	return nodes
}

// nodes returns the nodes of a name for planning, and a problem for each gap that is filled from earlier data.
// Values that now belong to another node are not kept: they are reused after a node is really gone.
func (s *nodeIndex) nodes(name string, policy AddressPolicy) (nodes []Node, gaps []Problem) {
	r := s.records[name]
	if !r.hasGaps() {
		return r.delivered, nil
	}
	n, gaps := r.fillGaps(s.taken, policy)
	return []Node{n}, gaps
}

// A record holds the nodes of one name. If a source briefly reports no IP for a node, it has lost data, and the node
// hasn't moved. Such a missing value is called a gap. The last known value fills it until the source has a new one.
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
	recreated := n.UID != "" && n.UID != before.UID
	if n.Equal(before) || before.UID == "" || recreated {
		return n
	}

	n.UID = before.UID
	if n.Created.IsZero() {
		n.Created = before.Created
	}

	// Losing the preferred family is a gap too. A network leaves a family by changing the policy, or as described at
	// [nodeIndex.endMoves].
	next, last := policy.primaryIP(n), policy.primaryIP(before)
	lostAddress := last.IsValid() && !next.IsValid()
	lostPreferredFamily := policy.prefers(last) && !policy.prefers(next)
	if lostAddress || lostPreferredFamily {
		n.takeAddresses(before)
	}

	if hasInvalidMAC(n) && !hasInvalidMAC(before) {
		n.MAC = before.MAC
	}

	if !policy.skipPodCIDRs {
		n.PodCIDRs = completePodCIDRs(n.PodCIDRs, before.PodCIDRs)
	}
	return n
}

// completePodCIDRs returns the Pod CIDRs of latest, and the earlier Pod CIDRs of a family that is missing in latest.
// It adds earlier ones only if latest is empty or has an invalid entry: a list of valid Pod CIDRs is complete.
func completePodCIDRs(latest, before []string) []string {
	var usable, kept []string
	hasFamily := map[bool]bool{} // keyed by Is4
	ranges := reservedRanges()
	for _, s := range latest {
		if p, reason := parsePodCIDR(s, ranges); reason == "" {
			usable = append(usable, s)
			hasFamily[p.Addr().Is4()] = true
		}
	}
	if len(latest) > 0 && len(usable) == len(latest) {
		return latest
	}

	for _, s := range before {
		if p, reason := parsePodCIDR(s, ranges); reason == "" && !hasFamily[p.Addr().Is4()] {
			kept = append(kept, s)
		}
	}
	if len(kept) == 0 {
		return latest
	}
	return append(usable, kept...)
}

// hasGaps reports whether the source has less data about the node than the record.
func (r record) hasGaps() bool { return len(r.delivered) == 1 && !r.delivered[0].Equal(r.full) }

// fillGaps returns the node completed from the record, with a problem for each field that the source lacks.
func (r record) fillGaps(taken map[string]int, policy AddressPolicy) (n Node, gaps []Problem) {
	n = r.delivered[0]
	n.UID, n.Created = r.full.UID, r.full.Created
	if r.delivered[0].UID == "" {
		gaps = append(gaps, problem(n.Name, BadUID, "UID", "", "is missing; the last known value, %q, %s", n.UID, retained))
	}

	// free reports whether no other node has taken any of the last known values.
	free := func(latest, known []string) bool {
		own := slices.Sorted(slices.Values(latest))
		return !slices.ContainsFunc(known, func(s string) bool {
			_, isOwn := slices.BinarySearch(own, s)
			return taken[s] > 0 && !isOwn
		})
	}

	if a := policy.primaryIP(r.full); !n.sameAddresses(r.full) && free(n.Addresses, exclusiveIPs(r.full, policy)) {
		gaps = append(gaps, policy.missingFamily(n, familyOf(a), fmt.Sprintf("the last known value, %v, %s", a, retained)))
		n.takeAddresses(r.full)
	}

	if !slices.Equal(n.PodCIDRs, r.full.PodCIDRs) && free(n.PodCIDRs, r.full.PodCIDRs) {
		kind := BadPodCIDR
		if len(n.PodCIDRs) == 0 {
			kind = NoPodCIDR
		}
		gaps = append(gaps, problem(n.Name, kind, "pod CIDRs", joinFew(n.PodCIDRs),
			"some are missing or cannot be used; the last known value, %s, %s", joinFew(r.full.PodCIDRs), retained))
		n.PodCIDRs = r.full.PodCIDRs
	}

	if n.MAC != r.full.MAC && free(nil, givenMAC(r.full)) {
		_, reason := parseMAC(n.MAC)
		last := cmp.Or(r.full.MAC, TunnelMAC(n.UID).String())
		gaps = append(gaps, problem(n.Name, BadMAC, "MAC address", n.MAC,
			"%s; the last known value, %s, %s", reason, last, retained))
		n.MAC = r.full.MAC
	}
	return n, gaps
}

// exclusiveIPs returns the IPs of n that no other node can have at the same time. Other sites may reuse its private
// IPs, and other nodes behind its NAT may share the public one.
func exclusiveIPs(n Node, policy AddressPolicy) []string {
	private := policy.privateIPs(n, nil)
	if policy.roaming && len(private) > 0 {
		return nil
	}

	return slices.DeleteFunc(slices.Clone(n.Addresses), func(s string) bool {
		a, _ := parseAddress(s)
		return slices.Contains(private, a)
	})
}

const retained = "stays in use until the node gets a new one or is deleted"

// lostSelf returns the problem for a list that no longer includes the local node. listed is the length of that list.
func lostSelf(own string, listed int) Problem {
	return Problem{Node: own, Kind: NotHere, Value: own, Message: fmt.Sprintf(
		"node %q: is no longer in the node list, which now has %d entries; "+
			"the last known nodes stay in use until it is listed again; check that the list is complete", own, listed)}
}
