package overlaytest

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/overlay"
)

// spare is a number in the address plan that nodes do not get by themselves.
const spare = 99

func checkPackets(w *network) { w.mustConnect(w.pair()) }

func checkJoin(w *network) {
	a, b := w.pair()
	c := w.node()
	w.join(c)
	w.mustConnect(a, b, c)
}

// checkLeave checks that a departed peer leaves no kernel state behind, and that the last peer is removed, too.
func checkLeave(w *network) {
	a, b := w.pair()
	before := a.steadyState()

	c := w.node()
	w.join(c)
	w.leave(c)
	w.eventually("return to the state before node-c joined", func() error { return a.differs(before) })
	w.mustConnect(a, b)

	w.leave(b)
	for _, cidr := range b.podCIDRs {
		w.eventually("remove the last peer", func() error {
			if a.pod.ping(podOf(cidr), 0) == nil {
				return fmt.Errorf("%v still answers", podOf(cidr))
			}
			return nil
		})
	}
}

func checkNewAddress(w *network) {
	a, b := w.pair()
	b.agent.pause(func() { // the kernel drops routes together with the address, which is drift on this node only
		b.renumber(spare, w.families)
		b.agent.deliver(b.topology(w.list()))
	})
	w.settle()
	w.mustConnect(a, b)
}

func checkMovedPodCIDR(w *network) {
	a := w.node()
	b, c := w.node(), w.node()
	moved := func(f family) netip.Prefix { // of another size, and in the same /24 or /64 as that of node-a
		return f.prefix("10.1.%d.128/26", "fd00:1:%d:0:1::/96", 1)
	}

	for _, f := range w.families {
		b.addPodCIDR(moved(f))
	}
	w.join(a, b, c)
	w.mustReach(a, b)

	for _, f := range w.families {
		b.removePodCIDR(moved(f))
		c.addPodCIDR(moved(f))
	}
	w.settle()
	w.mustConnect(a, b, c)
}

func checkNewUID(w *network) {
	a, b := w.pair()
	b.uid += "-again"
	w.reinstall(b)
	w.settle()
	w.mustConnect(a, b)
}

// checkNewData reinstalls a node, because only a backend can generate valid data, such as a public key.
func checkNewData(w *network) {
	a, b := w.pair()
	w.reinstall(b)
	w.settle()
	w.mustConnect(a, b)
}

func checkSilentPeer(w *network) {
	a := w.node()
	silent, c := w.node(), w.node()
	silent.data = map[string]string{"other": "for another program"}
	w.listed = append(w.listed, silent)
	w.join(a, c)
	w.mustConnect(a, c)
}

// checkNilSelf checks that a topology without the local node leaves the kernel state alone, also after a restart.
func checkNilSelf(w *network) {
	a, b := w.pair()
	before := a.steadyState()

	absent := a.topology([]overlay.Node{b.listing()})
	a.agent.deliver(absent)
	w.must(retry(patience, a.agent.unsettled), "converge without the local node")
	w.must(a.differs(before), "keep the state without the local node")
	w.mustConnect(a, b)

	w.stop(a)
	restarted := newAgent(a, w.newBackend)
	restarted.deliver(absent)
	w.must(restarted.refusal, "SetTopology without the local node")
	restarted.mustNotPlanWrites("after a restart without the local node")
}

// mustNotPlanWrites ignores failed observations: a backend may need its own node to observe.
func (a *agent) mustNotPlanWrites(when string) {
	a.Helper()
	for _, target := range a.plan().Targets {
		if len(target.Changes) > 0 {
			a.Fatalf("%s the backend would write:\n%v", when, target)
		}
	}
}

// checkChanges changes the peers of one node by ChangePeers. The whole topology must not change anything after that.
func checkChanges(w *network) {
	a := w.node()
	b, c := w.node(), w.node()
	w.join(a)
	backend, ok := a.agent.backend.(overlay.IncrementalBackend)
	if !ok || !backend.AcceptsChanges(a.agent.backend) {
		w.Skip("the backend does not accept changes")
	}

	w.join(b, c)
	self := a.listing()
	p, q := b.listing(), c.listing()

	// The peers change only in the topology. A late packet from a real one could make a tunnel relearn its address.
	for _, peer := range []*node{b, c} {
		w.stop(peer)
		w.must(peer.conn.DelLink(peer.link(peer.host.Uplink)), "disconnect a peer")
	}

	step := func(what string, peers ...overlay.Node) {
		w.Helper()
		next := a.topology(append(peers, self))
		change := difference(a.agent.topology.Peers, next.Peers)
		w.must(a.ns.Do(func() error { return backend.ChangePeers(change) }), "ChangePeers after "+what)
		w.must(retry(patience, a.agent.unsettled), "converge after "+what)
		a.agent.verify()

		a.agent.pause(func() {
			a.agent.deliver(next)
			w.must(a.agent.refusal, "SetTopology after "+what)
			a.agent.mustNotPlanWrites("for the whole topology after " + what)
		})
	}

	step("a peer left", p)
	step("a peer joined", p, q)
	p.Addresses, q.Addresses = q.Addresses, p.Addresses
	step("two peers swapped their addresses", p, q)
	p.PodCIDRs, q.PodCIDRs = q.PodCIDRs, p.PodCIDRs
	step("two peers swapped their Pod CIDRs", p, q)
	p.UID, q.UID = q.UID, p.UID
	p.Data, q.Data = q.Data, p.Data
	step("two peers swapped their UIDs and data", p, q)
	step("all peers left")
}

// difference returns the change from one list of peers to another.
func difference(from, to []overlay.Peer) overlay.Change {
	without := func(peers, others []overlay.Peer) []overlay.Peer {
		return slices.DeleteFunc(slices.Clone(peers), func(p overlay.Peer) bool {
			return slices.ContainsFunc(others, p.Equal)
		})
	}
	return overlay.Change{Removed: without(from, to), Added: without(to, from)}
}
