package policy

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/opaque"
)

// A simulation compiles the rules that any node of a cluster would have. It has one index, which it moves from node to
// node, and in which it places the pods that lack a node or an IP.
type simulation struct {
	*index
	addressesOn map[string][]netip.Addr // the IPs that pods list, by node
	originals   map[podName]Pod         // of the placed pods

	// These belong to the last direction that was judged. They are kept while only the peer changes.
	subject    subjectPod
	at         netip.Addr // the pod's IP
	viewpoint  viewpoint
	boundaries []netip.Addr // for the viewpoint; nil: not known yet
}

var _ opaque.Simulation[Question, End, Explanation, Verdict] = (*simulation)(nil)

//nolint:gochecknoinits // package opaque cannot import this one
func init() {
	opaque.NewSimulation = func(cluster any) any { return newSimulation(cluster.(Cluster)) }
}

type podName struct{ namespace, name string }

// A subjectPod is the part of an evaluation that decides the pod's IP.
type subjectPod struct {
	podName
	first netip.Addr // This is the first IP that the pod may get.
}

// A viewpoint is the part of an evaluation that decides the boundaries for a pod.
type viewpoint struct {
	direction     direction
	protocol      Protocol
	port          uint16
	toHostNetwork bool
}

func newSimulation(c Cluster) *simulation {
	s := &simulation{index: indexOf("", c), addressesOn: map[string][]netip.Addr{}, originals: map[podName]Pod{}}
	for a, pods := range s.podsAt {
		s.addressesOn[pods[0].Node] = append(s.addressesOn[pods[0].Node], a)
	}
	return s
}

// Explain implements [opaque.Simulation].
func (s *simulation) Explain(q Question) (Explanation, error) {
	s.reset()
	return (&explainer{Question: q, known: s.index, simulate: s.decision}).explain()
}

// decision returns the verdict of a direction on the pod's node, with its reasons.
func (s *simulation) decision(ev evaluation) (Decision, error) {
	if err := s.arrange(&ev); err != nil {
		return Decision{}, err
	}
	return ev.decision(), nil
}

// onlyVerdict is like decision, but does not search the policies for the reasons.
func (s *simulation) onlyVerdict(ev evaluation) (Decision, error) {
	if err := s.arrange(&ev); err != nil {
		return Decision{}, err
	}
	return Decision{Verdict: ev.verdict()}, nil
}

// arrange places both ends, and compiles the rules of the pod's node. If the peer has no IP, it tries one from each
// range that the rules distinguish, and returns an error if the verdicts differ.
func (s *simulation) arrange(ev *evaluation) error {
	ev.index = s.index
	if err := s.placeSubject(ev); err != nil {
		return err
	}
	if ev.peer.at.IsValid() {
		s.update()
		return nil
	}

	v := viewpoint{direction: ev.direction, protocol: ev.protocol, port: ev.port, toHostNetwork: ev.peer.HostNetwork}
	if s.boundaries == nil || v != s.viewpoint {
		s.viewpoint, s.boundaries = v, ev.boundaries()
	}
	candidates := ev.freeAddresses(ev.peer, s.boundaries, ev.pod.at)
	if len(candidates) == 0 {
		return errNoFreeAddress(ev.peer)
	}

	if len(candidates) > 1 {
		if err := s.compareAddresses(*ev, candidates); err != nil {
			return err
		}
	}
	s.placePeer(ev, candidates[0])
	return nil
}

// compareAddresses returns an error if the verdict differs between some IPs of the peer. Each try costs a pass over all
// peer sets, so it tries only one of the IPs that the rules treat alike.
func (s *simulation) compareAddresses(ev evaluation, addresses []netip.Addr) error {
	s.placePeer(&ev, addresses[0])
	classOf := ev.addressClasses()

	byClass, seen := map[addressClass]Verdict{}, map[Verdict]netip.Addr{}
	for _, a := range slices.Backward(addresses) {
		class := classOf(a)
		if byClass[class] == "" {
			s.placePeer(&ev, a)
			byClass[class] = ev.verdict()
		}

		seen[byClass[class]] = a
		if len(seen) > 1 {
			v := slices.Sorted(maps.Keys(seen))
			return fmt.Errorf("it depends on the address of %s: %s at %v, %s at %v",
				ev.peer.short(), v[0], seen[v[0]], v[1], seen[v[1]])
		}
	}
	return nil
}

// placePeer gives an IP to a peer that has none, and updates the rules.
func (s *simulation) placePeer(ev *evaluation, a netip.Addr) {
	ev.peer.at = a
	s.place(ev.peer)
	s.update()
}

func errNoFreeAddress(p endpoint) error {
	return errors.New(p.short() + " cannot have " + p.addressText() + ", because none of those addresses is free")
}

// placeSubject moves the index to the node of the evaluation's pod, and gives that pod an IP if it has none. It undoes
// the placement of any earlier peer.
func (s *simulation) placeSubject(ev *evaluation) error {
	subject := subjectPod{podName{ev.pod.Namespace, ev.pod.Name}, ev.pod.at}
	if !subject.first.IsValid() {
		subject.first = ev.pod.spans[0].First
	}

	if subject == s.subject && s.at != ev.peer.at {
		s.restoreAllBut(subject.podName)
		ev.pod.at = s.at
		return nil
	}

	s.reset()
	s.moveTo(ev.pod.nodeName())
	if !ev.pod.at.IsValid() {
		free, exists := ev.firstFreeAddress(ev.pod, subject.first, ev.peer.at)
		if !exists {
			return errNoFreeAddress(ev.pod)
		}
		ev.pod.at = free
	}

	s.place(ev.pod)
	s.subject, s.at = subject, ev.pod.at
	return nil
}

// moveTo makes the pods of another node the local ones. No pod may be placed.
func (s *simulation) moveTo(node string) {
	if s.node == node {
		return
	}

	s.node, s.stale = node, true
	s.local = map[netip.Addr]bool{}
	for _, a := range s.addressesOn[node] {
		s.local[a] = true
	}
}

// place stores the endpoint's pod in the index, with the node and IP that were chosen for it.
func (s *simulation) place(p endpoint) {
	if p.pod == nil {
		return
	}

	pod := *p.pod
	hasIP := slices.Contains(pod.Addresses, p.at)
	if hasIP && pod.Node == p.nodeName() {
		return
	}

	pod.Node = p.nodeName()
	if !hasIP {
		pod.Addresses = []netip.Addr{p.at}
	}

	s.originals[podName{pod.Namespace, pod.Name}] = *p.pod
	s.movePod(pod)
}

// reset undoes all placements.
func (s *simulation) reset() {
	s.restoreAllBut(podName{})
	s.subject, s.boundaries = subjectPod{}, nil
}

func (s *simulation) restoreAllBut(kept podName) {
	for name, pod := range s.originals {
		if name != kept {
			s.setPod(pod)
			delete(s.originals, name)
		}
	}
}

// update compiles the rules, unless nothing has changed.
func (s *simulation) update() {
	if s.stale || s.costChanges > 0 || len(s.dirty) > 0 {
		s.compile()
	}
}

// boundaries returns the addresses at which the rules for the pod may change their verdict.
func (ev evaluation) boundaries() []netip.Addr {
	boundaries := []netip.Addr{{}} // it sorts before all addresses
	add := func(prefixes ...netip.Prefix) {
		for _, p := range prefixes {
			boundaries = append(boundaries, nft.RangeOf(p).First, nft.RangeOf(p).Last.Next())
		}
	}

	for _, c := range ev.candidates() {
		// The server defines a port's name, and it may be the peer, which is not placed yet.
		ofPeer := ev.direction == egress && slices.ContainsFunc(c.ports, func(p Port) bool { return p.Name != "" })
		if c.invalid != nil || (!ofPeer && ev.portMisses(c.ports) != nil) {
			continue
		}
		for _, p := range c.peers {
			if p.Block != nil {
				add(p.Block.Prefix)
				add(p.Block.Except...)
			}
		}
	}

	if !ev.peer.HostNetwork {
		return boundaries
	}
	for a := range ev.nodesAt {
		boundaries = append(boundaries, a, a.Next())
	}
	for _, c := range ev.cidrs {
		boundaries = append(boundaries, c.Reserved...)
	}
	for _, s := range ev.ranges().possible {
		boundaries = append(boundaries, s.Last.Next())
	}
	return boundaries
}

// freeAddresses returns sample IPs for an end that has none: its first free address at or after each boundary.
func (ev evaluation) freeAddresses(p endpoint, boundaries []netip.Addr, taken netip.Addr) (found []netip.Addr) {
	for _, boundary := range boundaries {
		if a, exists := ev.firstFreeAddress(p, boundary, taken); exists {
			found = append(found, a)
		}
	}

	slices.SortFunc(found, netip.Addr.Compare)
	return slices.Compact(found)
}

// firstFreeAddress returns the first address from start on that the end may have, and whether there is one.
func (ev evaluation) firstFreeAddress(p endpoint, start, taken netip.Addr) (netip.Addr, bool) {
	isTaken := func(a netip.Addr) bool {
		namespace, owner := ev.owner(a)
		ofOtherPod := owner != nil && (namespace != p.Namespace || owner.Name != p.Name)
		return a == taken || ofOtherPod || (ev.isOfNode(a) && !p.HostNetwork)
	}

	for _, s := range spansFrom(p.spans, start) {
		a := s.First
		if a.Less(start) {
			a = start
		}
		for s.Contains(a) && (a.IsUnspecified() || a == netip.IPv6Loopback() || isTaken(a)) {
			a = a.Next()
		}

		if s.Contains(a) && a.IsGlobalUnicast() && (!p.HostNetwork || !ev.isUnknownPod(a)) {
			return a, true
		}
	}
	return netip.Addr{}, false
}

// isOfNode reports whether a node has the address, or has reserved it in its Pod CIDR.
func (x *index) isOfNode(a netip.Addr) bool { return x.nodesAt[a] != nil || x.reservingCIDR(a) != nil }

// spansFrom drops the ranges that end before an address. They must be merged.
func spansFrom(spans []nft.Range, a netip.Addr) []nft.Range {
	i, _ := slices.BinarySearchFunc(spans, a, func(s nft.Range, a netip.Addr) int { return s.Last.Compare(a) })
	return spans[i:]
}
