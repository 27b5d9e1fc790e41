package kube

import (
	"maps"
	"slices"
	"sync"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/overlay"
)

// burst is the maximum number of changes that are delivered one by one. More changes are delivered by one call:
// a sink that processes all nodes on each call would otherwise do so for each of thousands of nodes after an outage.
const burst = 16

// A mirror is the [kubewatch.Store] between the watcher, which fills it, and Run, which empties it.
// It stores the Nodes of the API server and the names of undelivered Nodes, so that neither side waits for the other,
// and its size is limited by the number of Nodes.
type mirror struct {
	mu     sync.Mutex
	reader reader
	nodes  map[string]overlay.Node // nil until the list is complete
	dirty  map[string]struct{}     // names of undelivered Nodes
	synced bool                    // false while the sink needs a Replace: at the start, and after a list that lacks Nodes

	version uint64               // the newest resource version so far
	kept    map[string]struct{}  // Nodes that are missing only because the API server went back to an older state
	last    map[string]lastEvent // by name
}

// A lastEvent holds the parts of a Node's last watch event that aren't passed to the sink.
type lastEvent struct {
	version   uint64
	condition condition
	public    string // the text of PublicAddressAnnotation
	exists    bool
}

// A nodeEvent has the parts of a Node that the mirror uses. It is never changed.
type nodeEvent struct {
	overlay.Node
	last lastEvent
}

// maxTombstones is the number of deleted Nodes above which the mirror forgets their resource versions.
const maxTombstones = 1024

func newMirror(o Options) *mirror {
	return &mirror{reader: newReader(o), dirty: map[string]struct{}{}, last: map[string]lastEvent{}}
}

// convert returns the event of a Node. An unchanged Node shares its memory with the stored one, because the watcher
// holds a whole list before it calls Replace.
func (m *mirror) convert(n *corev1.Node) (_ *nodeEvent, wanted bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	node := m.reader.read(n, m.nodes[n.Name])
	last := lastEvent{
		version: kubewatch.Version(n.ResourceVersion), condition: conditionOf(n),
		public: n.Annotations[m.reader.keys.public], exists: true,
	}
	return &nodeEvent{node, last}, true
}

// Set is called with an added or updated Node. It reports whether the sink or the writers have anything new to see.
func (m *mirror) Set(n *nodeEvent) (changed bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	before := m.last[n.Name].condition
	if !m.recordEvent(n, true) { // the Node exists
		return false
	}

	if _, back := m.kept[n.Name]; m.put(m.nodes, n.Node) || back {
		delete(m.kept, n.Name)
		m.dropReplaced(n)
		return true
	}
	return m.last[n.Name].condition != before
}

// Delete is called with the last state of a deleted Node.
func (m *mirror) Delete(n *nodeEvent) (changed bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if len(m.last) > len(m.nodes)+maxTombstones {
		maps.DeleteFunc(m.last, func(_ string, s lastEvent) bool { return !s.exists })
	}

	// Record the deletion even for an unknown Node, so that an older event cannot bring it back.
	if _, ok := m.nodes[n.Name]; !m.recordEvent(n, false) || !ok {
		return false
	}

	delete(m.nodes, n.Name)
	delete(m.kept, n.Name)
	m.dirty[n.Name] = struct{}{}
	return true
}

// recordEvent stores a Node's last event, or reports false if it has a newer one already. It is called with m.mu held.
func (m *mirror) recordEvent(n *nodeEvent, exists bool) bool {
	event := n.last
	event.exists = exists
	if kubewatch.Older(event.version, m.last[n.Name].version) {
		return false
	}

	m.last[n.Name] = event
	m.version = max(m.version, event.version)
	return true
}

// Replace is called with a complete list. A missing Node was deleted unobserved, unless the list is older than an
// earlier answer: then the API server has lost the Node, as after a restore from a backup, and the mirror keeps it.
func (m *mirror) Replace(list []*nodeEvent, listed string) {
	m.mu.Lock()
	defer m.mu.Unlock()

	nodes := make(map[string]overlay.Node, len(list))
	m.last = make(map[string]lastEvent, len(list))
	for _, n := range list {
		if old, ok := m.nodes[n.Name]; ok {
			nodes[n.Name] = old
		}
		m.put(nodes, n.Node)
		m.last[n.Name] = n.last
	}

	version := kubewatch.Version(listed)
	kept := map[string]struct{}{}
	for name, n := range m.nodes {
		if _, ok := nodes[name]; ok {
			continue
		}
		if _, before := m.kept[name]; before || kubewatch.Older(version, m.version) {
			nodes[name] = n
			kept[name] = struct{}{}
			continue
		}
		m.dirty[name] = struct{}{}
		m.synced = false // the sink must see that a list lacks them
	}

	m.version = version
	m.kept = kept
	m.nodes = nodes
	m.dropReplaced(list...)
}

// dropReplaced drops kept Nodes whose addresses or Pod CIDRs now belong to other Nodes. It is called with m.mu held.
func (m *mirror) dropReplaced(present ...*nodeEvent) {
	if len(m.kept) == 0 {
		return
	}

	taken := map[claim]bool{}
	for _, n := range present {
		for _, c := range claimsOf(n.Node) {
			taken[c] = true
		}
	}

	for name := range m.kept {
		if slices.ContainsFunc(claimsOf(m.nodes[name]), func(c claim) bool { return taken[c] }) {
			delete(m.nodes, name)
			delete(m.kept, name)
			m.dirty[name] = struct{}{}
		}
	}
}

// A claim is a value that only one Node of a site can have; without a site, one Node of the cluster.
type claim struct{ site, value string }

// claimsOf returns the claims of a Node. Its addresses after the first may be private, which other sites use, too.
func claimsOf(n overlay.Node) (claims []claim) {
	for _, s := range slices.Concat(n.PodCIDRs, n.Addresses[:min(len(n.Addresses), 1)]) {
		claims = append(claims, claim{value: s})
	}
	for _, s := range n.Addresses {
		claims = append(claims, claim{n.Site, s})
	}
	return claims
}

// get returns the named Node and its last event. A kept Node counts as existing, but has no event.
func (m *mirror) get(name string) (_ overlay.Node, _ lastEvent, exists bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	n, exists := m.nodes[name]
	return n, m.last[name], exists
}

// lost returns the names of the kept Nodes that are missing in the API server.
func (m *mirror) lost() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Sorted(maps.Keys(m.kept))
}

// put stores n in nodes, and reports whether it differs from the old one. It is called with m.mu held.
func (m *mirror) put(nodes map[string]overlay.Node, n overlay.Node) bool {
	if old, ok := nodes[n.Name]; ok && old.Equal(n) {
		return false
	}
	nodes[n.Name] = n
	m.dirty[n.Name] = struct{}{}
	return true
}

// complete reports whether a complete list was ever received.
func (m *mirror) complete() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.nodes != nil
}

// deliver delivers all undelivered changes. The sink is called without m.mu, from one goroutine at a time.
func (m *mirror) deliver(sink overlay.Sink) {
	defer overlay.Flush(sink)

	all, gone, changed := m.takeChanges()
	if len(gone)+len(changed) > burst {
		overlay.Amend(sink, changed, gone, m.list)
		return
	}

	if all != nil {
		sink.Replace(all)
	}
	for _, name := range gone { // delete first, because another node may already have their IPs
		sink.Delete(name)
	}
	for _, n := range changed {
		sink.Upsert(n)
	}
}

// list returns all Nodes, which then count as delivered.
func (m *mirror) list() []overlay.Node {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.takeAll()
}

// takeAll is list with m.mu held.
func (m *mirror) takeAll() []overlay.Node {
	all := make([]overlay.Node, 0, len(m.nodes))
	for _, name := range slices.Sorted(maps.Keys(m.nodes)) {
		all = append(all, m.nodes[name])
	}

	m.synced = true
	m.dirty = map[string]struct{}{} // a new map, because a large map does not shrink
	return all
}

// takeChanges returns the undelivered changes: either all nodes, or the deleted and changed ones.
func (m *mirror) takeChanges() (all []overlay.Node, gone []string, changed []overlay.Node) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.nodes == nil {
		return nil, nil, nil
	}
	if !m.synced {
		return m.takeAll(), nil, nil
	}

	for _, name := range slices.Sorted(maps.Keys(m.dirty)) {
		if n, ok := m.nodes[name]; ok {
			changed = append(changed, n)
		} else {
			gone = append(gone, name)
		}
	}
	m.dirty = map[string]struct{}{}
	return nil, gone, changed
}
