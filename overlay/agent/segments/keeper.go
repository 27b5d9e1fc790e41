package segments

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// A keeper has the tables of a started agent. They are all in phase 0, so that held deletes of segments, which a tenant
// can cause, delay no other table.
type keeper struct {
	agentSide
	kernel *kernel

	// handovers has one key for the devices whose VNI has passed to another segment. Removing them is a change of that
	// key and not a delete, so nothing holds it back.
	handovers opaque.Table[string, string]
	// segments has each segment's links and flood list. It ignores addresses that belong to no node.
	segments opaque.Table[segment.ID, state]
	// remotes has the addresses in all flood lists. A node that leaves is a delete here, which the engine can hold back.
	remotes opaque.Table[netip.Addr, struct{}]
	// ports gets its desired state from the kernel, where each port records its segment.
	ports opaque.Table[string, port]
}

// agentSide is what a keeper needs of its agent.
type agentSide struct {
	node, network string
	maxMTU        int                 // It is 0 without a limit.
	rules         overlay.Description // Its essential targets close the segments.

	trigger func(...reconcile.Target)
	refresh func() // It makes the agent ask for the findings.
	engine  func() reconcile.Status
}

// formerDevices is the only key of the table of handovers.
const formerDevices = "devices whose VNI has passed to another segment"

// A state is what the engine compares of a segment on this node.
type state struct {
	label  string // It is the quoted name.
	vni    int
	peers  []netip.Addr // These are the other nodes in its flood list, sorted.
	faults string       // It lists all other differences, and is empty in a desired state.
}

func (s state) equal(o state) bool {
	return s.label == o.label && s.vni == o.vni && s.faults == o.faults && slices.Equal(s.peers, o.peers)
}

func (s state) String() string {
	text := fmt.Sprintf("segment %s with VNI %d to %d nodes", s.label, s.vni, len(s.peers))
	return hostnet.With(text, s.faults != "", "("+s.faults+")")
}

// A port is a link that belongs on a segment's bridge.
type port struct {
	segment segment.ID
	faults  string // It lists the needed repairs, and is empty in a desired state.
}

func (p port) String() string {
	return hostnet.With("port of "+p.segment.Bridge(), p.faults != "", "("+p.faults+")")
}

// attach connects the set to an agent, and returns the targets for its engine.
func (s *Set) attach(a agentSide) []reconcile.Target {
	s.mu.Lock()
	defer s.mu.Unlock()

	k := &keeper{agentSide: a, kernel: newKernel(s, a.network)}
	k.handovers = batch.Table("segment handovers", k.kernel.handoverStore(), reconcile.TableOptions[string, string]{
		Expected: func(_, _ string) bool { return true },
		Format:   func(key, devices string) string { return fmt.Sprintf("%s: [%s]", key, devices) },
	})
	k.segments = batch.Table("segments", k.kernel.segmentStore(), reconcile.TableOptions[segment.ID, state]{
		After: a.rules.Essential, Unaffected: true, Equal: state.equal, BatchSize: 8,
	})
	k.remotes = batch.Table("segment peers", k.kernel.remoteStore(), reconcile.TableOptions[netip.Addr, struct{}]{
		After: a.rules.Essential, Unaffected: true, DeleteFloor: -1,
		Format: func(address netip.Addr, _ struct{}) string { return "flood to " + address.String() },
	})
	k.ports = batch.Table("segment ports", k.kernel.portStore(), reconcile.TableOptions[string, port]{})
	k.handovers.Replace(map[string]string{formerDevices: ""})
	k.ports.Replace(nil)

	// The IDs depend on the network, which was unknown so far.
	early := s.claims.byName
	s.claims = newClaims(segment.Of(a.network))
	for name, c := range early {
		s.claims.add(name, c.Segment)
	}

	s.keeper = k
	s.publishAll()
	return []reconcile.Target{k.handovers, k.segments, k.remotes, k.ports}
}

// changeNodes applies a change of the topology.
func (s *Set) changeNodes(self *overlay.Peer, c overlay.Change) {
	s.mu.Lock()
	defer s.mu.Unlock()

	before := s.nodes.self
	if !s.nodes.change(self, c) || !s.nodes.self.IsValid() {
		return
	}

	s.remotes.Replace(s.nodes.peerSet())
	s.publishAll()
	if s.nodes.self != before {
		s.trigger(s.segments)
	}
}

// The remaining methods are called with s.mu held.

// stateOf returns the desired state for a claim.
func (s *Set) stateOf(c *claim) state {
	return state{label: c.label, vni: c.VNI, peers: s.nodes.floodList(c.Segment)}
}

// publish passes the effects of some claims to the engine.
func (s *Set) publish(affected map[*claim]bool) {
	if s.keeper == nil {
		return
	}

	changed := map[segment.ID]state{}
	var unwanted []segment.ID
	for c := range affected {
		s.review(c.name)
		s.checkHandover(c.VNI)
		if want := s.decide(c.id); want != nil {
			changed[c.id] = s.stateOf(want)
		} else {
			unwanted = append(unwanted, c.id)
		}
	}

	if s.nodes.self.IsValid() {
		s.segments.Amend(changed, unwanted)
	}
}

// publishAll passes all claims to the engine.
func (s *Set) publishAll() {
	if s.keeper == nil {
		return
	}

	for name := range s.flawed {
		s.review(name)
	}
	for name, c := range s.claims.byName {
		s.review(name)
		s.checkHandover(c.VNI)
		s.decide(c.id)
	}

	all := map[segment.ID]state{}
	for id := range s.wanted {
		if want := s.decide(id); want != nil {
			all[id] = s.stateOf(want)
		}
	}

	if !s.nodes.self.IsValid() {
		return
	}
	if s.complete {
		s.segments.Replace(all)
	} else { // The adopted segments follow the addresses of their nodes.
		s.segments.Amend(all, nil)
	}
}

// inDoubt reports whether the declarations fail to say what should become of a segment: they have not arrived, or its
// own has been refused. It then stays as it is.
func (s *Set) inDoubt(id segment.ID) bool {
	if c := s.claims.byID[id]; c != nil {
		return s.claims.refusal(c) != nil
	}
	return !s.complete
}

// decide returns the claim that this node should carry out for a segment, or nil, and records it.
func (s *Set) decide(id segment.ID) *claim {
	if s.inDoubt(id) {
		return s.wanted[id]
	}

	c := s.claims.byID[id]
	if c == nil || !c.spans(s.node) {
		delete(s.wanted, id)
		return nil
	}
	s.wanted[id] = c
	return c
}

// adopt makes the present state of a segment the desired one, if it is in doubt and has none. The engine then repairs
// it like any other.
func (s *Set) adopt(id segment.ID, have state) {
	worthKeeping := have.vni != 0 && s.claims.links.Owns(id) && !s.claims.passed(have.vni, id)
	if !worthKeeping || s.wanted[id] != nil || !s.inDoubt(id) {
		return
	}

	// This claim has no name, because an alias may have only a part of it, and it takes no part in any conflict.
	c := &claim{Segment: Segment{VNI: have.vni, Nodes: []string{s.node}}, id: id, label: have.label}
	for _, address := range have.peers {
		c.Nodes = append(c.Nodes, s.nodes.names[address])
	}
	s.wanted[id] = c
	s.segments.Set(id, s.stateOf(c))
}

// abandon reports whether a segment's VNI has passed to another, and then makes sure that its devices do not return.
func (s *Set) abandon(id segment.ID, vni int) bool {
	passed := s.claims.passed(vni, id)
	if want := s.wanted[id]; passed && want != nil && want.VNI == vni {
		delete(s.wanted, id)
		s.segments.Amend(nil, []segment.ID{id})
	}
	return passed
}

// checkHandover has the device with a VNI removed, if another segment holds that.
func (s *Set) checkHandover(vni int) {
	if id, exists := s.vnis[vni]; exists && s.claims.passed(vni, id) {
		s.trigger(s.handovers)
	}
}
