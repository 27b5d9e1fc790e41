package overlay

import (
	"context"

	"github.com/cnikit/cnikit/reconcile"
)

// A Sink receives the nodes of a source. Its methods return soon and may be called from one goroutine at a time.
type Sink interface {
	Replace(nodes []Node) // all nodes; the first call marks the source as complete
	Upsert(node Node)     // a node was added or changed
	Delete(name string)   // a node was deleted; an unknown name is ignored
}

// A Source delivers nodes.
type Source interface {
	// Run delivers to sink until ctx ends, and then returns nil. It returns an error when it cannot continue.
	Run(ctx context.Context, sink Sink) error
}

// A Backend writes a topology to the data path. It does not run by itself: it provides targets for an engine.
type Backend interface {
	Name() string
	// Overhead returns the number of bytes that the backend adds to a packet; the MTU of pods must be smaller than the MTU of
	// the underlay by this number.
	Overhead() int
	// Targets returns the targets of the backend, the same on each call.
	Targets() []reconcile.Target
	// SetTopology sets the desired state of the targets; it returns at once and does no I/O. With a nil Self it keeps the state
	// that depends on the own node. It may be called from any goroutine, one call at a time.
	SetTopology(t Topology) error
	// Watch calls trigger with the affected targets after another party has changed the data path, until ctx ends; then it
	// returns nil.
	Watch(ctx context.Context, trigger func(...reconcile.Target)) error
	// Cleanup removes all state of the backend from the data path, and no other state. It returns nil if there is nothing to
	// remove.
	Cleanup(ctx context.Context) error
}

// A Change is the difference between the peers of two topologies. A changed peer is in both lists. An address or a Pod CIDR may
// move from one peer to another, so process all of Removed before Added.
type Change struct {
	Removed []Peer // exactly as they were delivered, sorted by name
	Added   []Peer // sorted by name
}

// An IncrementalBackend is a [Backend] whose cost for a changed node does not depend on the number of nodes.
type IncrementalBackend interface {
	Backend
	// ChangePeers is like SetTopology with the last topology and these changes. A [Tracker] calls it only if the last call
	// succeeded, and Self is neither nil nor changed.
	ChangePeers(c Change) error
	// AcceptsChanges reports whether ChangePeers may replace the SetTopology of b: return b == the receiver. A type that embeds
	// the backend and overrides SetTopology inherits both methods, and must still receive every topology.
	AcceptsChanges(b Backend) bool
}

// A ComparingBackend is a [Backend] that protects its data path from a stored topology that is older, see [CacheOptions].
type ComparingBackend interface {
	Backend
	// Contradicted returns the names of the nodes of t, which may include the own node, for which the data path has other
	// values. Missing state is not a contradiction. It does not change anything, and is called before the engine runs.
	Contradicted(ctx context.Context, t Topology) ([]string, error)
}
