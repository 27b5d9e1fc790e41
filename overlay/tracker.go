package overlay

import (
	"fmt"
	"maps"
	"slices"
	"sync"
)

// TrackerOptions configure a [Tracker]. The callbacks may be nil. They are called on the goroutine that caused the
// change, one at a time and in order. Topology and Summary are the only methods of the tracker that they may call.
type TrackerOptions struct {
	Local  Local
	Policy Policy
	// OnTopology is called with each changed topology, after the backend, if any, has received it.
	OnTopology func(Topology)
	// OnChange is like OnTopology, but receives only the changed peers, which is cheaper in a large network. The change is
	// empty if only the local node or a problem has changed.
	OnChange func(Change)
	// OnProblems is called with all problems after each change, and with an empty list when the last problem is solved.
	OnProblems func([]Problem)
	// OnError is called when the backend refuses a topology. The tracker calls the backend again after the next change.
	OnError func(error)
}

// A Tracker stores the nodes that a source delivers and passes a new topology to the backend, if any, after each
// change. It is a [Sink], safe for concurrent use. It does not plan before the first Replace, because a part of the
// network is not a topology.
//
// Doubtful data does not replace working state, but becomes a [Problem] of the topology:
//
//   - If addresses, Pod CIDRs or the UID of a node are missing or invalid, or its MAC is invalid, the node keeps its
//     last valid values until it has new ones, another node has them, or the node is deleted. An address also ends when
//     the source only has one of the other family, and this host has moved to that family, see [Local].Addresses.
//   - A list without the local node, which an earlier list had, may be empty or belong to another network.
//     It takes effect when the local node is listed again. Until then Upsert and Delete still take effect.
//   - A Pod CIDR in use stays in use when the host gets a route that overlaps it.
//   - A host that loses the address from which it has sent does not change to a private address of its node.
//
// Otherwise its topology equals the result of [Plan]. The cost of Upsert and Delete depends on the number of
// affected nodes, not on the size of the network, if the backend is an [IncrementalBackend] and OnTopology is nil.
// A change of the local node, of the local facts or of the policy affects all nodes.
type Tracker struct {
	backend Backend // nil: none
	opts    TrackerOptions
	current *current
	flush   func() // the engine's Flush; nil outside an Agent
	roaming bool   // from the backend's Description

	mu        sync.Mutex // guards the rest, and orders the calls of the backend and the callbacks
	input     planInput
	index     *nodeIndex
	deferred  map[string]record // the list of the source while it lacks the local node; nil: the index has the list
	planner   *planner
	synced    bool
	delivered bool // the backend has taken the current topology

	stale  *Problem                        // nil unless the index comes from the cache
	onPlan func(changed map[string][]Node) // for the cache: called after each plan that is not stale; may be nil
}

var _ IncrementalSink = (*Tracker)(nil)

// NewTracker returns a tracker for the backend; with nil it only calls the callbacks.
func NewTracker(b Backend, o TrackerOptions) *Tracker {
	d, _ := Describe(b)
	o.Policy.Roaming = o.Policy.Roaming || d.Roaming
	return &Tracker{
		backend: b, opts: o, current: newCurrent(), roaming: d.Roaming,
		input: planInput{local: o.Local, policy: o.Policy}, index: newNodeIndex(), planner: newPlanner(TunnelMAC),
	}
}

// Replace implements [Sink].
func (t *Tracker) Replace(nodes []Node) {
	t.mu.Lock()
	defer t.mu.Unlock()

	list := make(map[string]record, len(nodes))
	for _, n := range nodes {
		r, duplicate := list[n.Name]
		if duplicate {
			if len(r.delivered) == 1 { // the index may share it
				r.delivered = slices.Clip(r.delivered)
			}
			r.delivered = append(r.delivered, n.clone())
		} else {
			r = t.nextRecord(n)
		}
		list[n.Name] = r
	}

	t.acceptList(list)
	t.update()
}

// AcceptsAmend implements [IncrementalSink].
func (t *Tracker) AcceptsAmend(s Sink) bool { return s == Sink(t) }

// Amend implements [IncrementalSink]. Unlike Upsert and Delete it makes all changes at once, and defers a list without
// the local node. Sources call the function [Amend], which works for any sink.
func (t *Tracker) Amend(changed []Node, missing []string) {
	t.mu.Lock()
	defer t.mu.Unlock()

	records := make(map[string]record, len(changed)+len(missing))
	for _, name := range missing {
		records[name] = record{}
	}
	for _, n := range changed {
		records[n.Name] = t.nextRecord(n)
	}

	// Work on a whole list if one is deferred already, or if this change removes the local node.
	list := t.deferred
	if own, named := records[t.input.local.NodeName]; list == nil && named && own.delivered == nil {
		list = maps.Clone(t.index.records)
	}

	if list == nil {
		for name, r := range records {
			t.index.set(name, r)
		}
	} else {
		maps.Copy(list, records)
		maps.DeleteFunc(list, func(_ string, r record) bool { return r.delivered == nil })
		t.acceptList(list)
	}

	t.update()
}

// Upsert implements [Sink].
func (t *Tracker) Upsert(node Node) {
	t.mu.Lock()
	defer t.mu.Unlock()

	r := t.nextRecord(node)
	t.index.set(node.Name, r)
	if t.deferred != nil {
		t.deferred[node.Name] = r
		if node.Name == t.input.local.NodeName {
			t.acceptList(t.deferred)
		}
	}

	t.update()
}

// Delete implements [Sink].
func (t *Tracker) Delete(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.index.set(name, record{})
	delete(t.deferred, name)
	t.update()
}

// Flush is for sources: it marks the changes so far as complete, so that an idle [Agent] programs them without
// waiting for more, see [reconcile.Engine.Flush]. That round may also include a part of the next changes:
// replace a node by Upsert alone, or several by Amend, not by Delete and Upsert. Sources call the function [Flush],
// which works for any sink.
func (t *Tracker) Flush() {
	if t.flush != nil {
		t.flush()
	}
}

// SetLocal updates what the tracker knows about this host, for example after its addresses have changed.
func (t *Tracker) SetLocal(l Local) { t.replan(func() { t.input.local = l }) }

// SetPolicy replaces the policy.
func (t *Tracker) SetPolicy(p Policy) {
	t.replan(func() {
		p.Roaming = p.Roaming || t.roaming
		t.input.policy = p
		for name, r := range t.index.records {
			t.index.changed[name] = struct{}{}
			if r.hasGaps() { // the gap may have ended
				t.index.set(name, t.nextRecord(r.delivered[0]))
			}
		}
	})
}

// Topology returns the current topology, and false before the first one. It never waits for the backend or a callback.
// The topology is shared and must not be changed. The first call after a change of a peer sorts all peers.
func (t *Tracker) Topology() (Topology, bool) { return t.current.get(true) }

// Summary is like Topology, but leaves Peers empty, so it stays cheap in a large cluster.
func (t *Tracker) Summary() (Topology, bool) { return t.current.get(false) }

// replan makes a change that affects all nodes.
func (t *Tracker) replan(change func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.planner.host = nil
	t.planner.touched[t.input.local.NodeName] = struct{}{} // the name may change, and has a problem even without a node
	change()
	t.update()
}

// The remaining methods are called with t.mu held.

// nextRecord returns the updated record for a node that the source has delivered.
func (t *Tracker) nextRecord(n Node) record {
	return t.index.records[n.Name].next(n, t.input.policy.addressPolicy())
}

// acceptList puts a complete list in use, unless it has lost the local node.
func (t *Tracker) acceptList(list map[string]record) {
	t.synced = true
	last, _ := t.Summary()
	if _, has := list[t.input.local.NodeName]; !has && (last.Self != nil || t.stale != nil) {
		t.deferred = list
		return
	}

	t.index.replace(list)
	t.deferred, t.stale = nil, nil
}

// update plans and delivers the changes.
func (t *Tracker) update() {
	if !t.synced {
		return
	}

	changed := t.plan()
	results := t.planner.results(t.input, t.current.inUse)
	for i, r := range results {
		results[i].problems = append(r.problems, t.staleValues(r.name)...)
	}

	d := t.current.apply(results, t.input.local.NodeName)
	t.input.sender = t.planner.host.sender

	if t.backend != nil && (!d.empty() || !t.delivered) {
		t.deliver(d)
	}
	if t.onPlan != nil && t.stale == nil {
		t.onPlan(changed)
	}
	if !d.empty() {
		t.runCallbacks(d)
	}
}

// plan passes the changed nodes to the planner, and returns them. It drops last known values that the host's
// addresses or another node contradict.
func (t *Tracker) plan() map[string][]Node {
	policy := t.input.policy.addressPolicy()
	t.index.endMoves(t.input.local, policy, t.planner.host == nil)
	changed := t.index.takeChanged(policy)
	t.planner.change(changed, policy)

	for t.releaseConflicting() {
		released := t.index.takeChanged(policy)
		t.planner.change(released, policy)
		maps.Copy(changed, released)
	}
	return changed
}

// releaseConflicting drops the last known values that a new conflict disputes, and reports whether there were any.
func (t *Tracker) releaseConflicting() (ended bool) {
	if len(t.index.retainers) == 0 {
		return false
	}

	for name := range t.planner.touched {
		for _, c := range t.planner.claims.names[name] {
			for _, p := range c.problems {
				if p.Other != "" && t.index.releaseConflicting(p) {
					ended = true
				}
			}
		}
	}
	return ended
}

// staleValues returns a problem for each last known value that a node still uses.
func (t *Tracker) staleValues(name string) []Problem {
	nodes, staleValues := t.index.nodes(name, t.input.policy.addressPolicy())
	if name != t.input.local.NodeName {
		return staleValues
	}

	if t.deferred != nil && nodes != nil {
		staleValues = append(staleValues, lostSelf(name, len(t.deferred)))
	}
	if t.stale != nil {
		staleValues = append(staleValues, *t.stale)
	}
	return staleValues
}

// deliver passes the changed peers to the backend if it can, and otherwise the topology.
func (t *Tracker) deliver(d difference) {
	var err error
	topology, _ := t.Summary()
	b, ok := t.backend.(IncrementalBackend)
	incremental := ok && b.AcceptsChanges(b) && t.delivered && !d.self && topology.Self != nil
	if !incremental {
		topology, _ = t.Topology()
		err = t.backend.SetTopology(topology)
	} else if len(d.Removed)+len(d.Added) > 0 {
		err = b.ChangePeers(d.Change)
	}

	t.delivered = err == nil
	if err != nil && t.opts.OnError != nil {
		t.opts.OnError(fmt.Errorf("set topology of backend %s: %w", t.backend.Name(), err))
	}
}

// runCallbacks calls the callbacks for a new topology.
func (t *Tracker) runCallbacks(d difference) {
	if t.opts.OnTopology != nil {
		topology, _ := t.Topology()
		t.opts.OnTopology(topology)
	}
	if t.opts.OnChange != nil {
		t.opts.OnChange(d.Change)
	}
	if t.opts.OnProblems != nil && d.problems {
		topology, _ := t.Summary()
		t.opts.OnProblems(slices.Clone(topology.Problems))
	}
}
