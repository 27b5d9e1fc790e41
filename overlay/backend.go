package overlay

import (
	"context"
	"reflect"

	"github.com/cnikit/cnikit/reconcile"
)

// A Backend writes a topology to the datapath. It does not run by itself: it provides targets for an engine.
//
// A backend that wraps another one should have a method Unwrap() Backend, for [Describe] and [Contradicted].
type Backend interface {
	Name() string
	// Overhead returns the number of bytes that the backend adds to a packet; the MTU of pods must be smaller than the MTU
	// of the underlay by this number.
	Overhead() int
	// Targets returns the targets of the backend, the same on each call.
	Targets() []reconcile.Target
	// SetTopology sets the desired state of the targets; it returns at once and does no I/O. With a nil Self it keeps the
	// state that depends on the local node. It may be called from any goroutine, one call at a time.
	SetTopology(t Topology) error
	// Watch calls trigger with the affected targets after another party has changed the datapath, until ctx ends; then it
	// returns nil.
	Watch(ctx context.Context, trigger func(...reconcile.Target)) error
	// Cleanup removes all state of the backend from the datapath, and no other state. It returns nil if there is
	// nothing to remove.
	Cleanup(ctx context.Context) error
}

// A Change is the difference between the peers of two topologies. A changed peer is in both lists.
// An address or a Pod CIDR may move from one peer to another, so process all of Removed before Added.
type Change struct {
	Removed []Peer // exactly as they were delivered, sorted by name
	Added   []Peer // sorted by name
}

// An IncrementalBackend is a [Backend] whose cost for a changed node does not depend on the number of nodes.
// A wrapper gets whole topologies unless it implements both methods itself; Unwrap would bypass its SetTopology.
type IncrementalBackend interface {
	Backend
	// ChangePeers is like SetTopology with the last topology and these changes. A [Tracker] calls it only if the last call
	// succeeded, and Self is neither nil nor changed.
	ChangePeers(c Change) error
	// AcceptsChanges reports whether ChangePeers may replace the SetTopology of b: return b == the receiver. A type that
	// embeds the backend and overrides SetTopology inherits both methods, and must still receive every topology.
	AcceptsChanges(b Backend) bool
}

// A ComparingBackend is a [Backend] that keeps a stale cached topology from overwriting newer state in its datapath.
// See [CacheOptions].
type ComparingBackend interface {
	Backend
	// Contradicted returns the names of the nodes in t, possibly including the local one, for which the datapath holds
	// different values. Missing state is no contradiction. It changes nothing, and is called before the engine runs.
	Contradicted(ctx context.Context, t Topology) ([]string, error)
}

// Contradicted returns the answer of a [ComparingBackend], and nil for a backend that cannot compare. If b only wraps
// such a backend, with a method Unwrap() Backend or as an embedded [Backend], the wrapped one answers. A wrapper that
// changes the topology should implement the method, and call this function with the changed topology.
func Contradicted(ctx context.Context, b Backend, t Topology) ([]string, error) {
	if c := findComparer(b); c != nil {
		return c.Contradicted(ctx, t)
	}
	return nil, nil
}

// findComparer returns the outermost backend that can compare, or nil.
func findComparer(b Backend) ComparingBackend {
	switch known := b.(type) {
	case nil:
		return nil
	case ComparingBackend:
		return known
	case interface{ Unwrap() Backend }:
		return findComparer(known.Unwrap())
	}
	return findComparer(embeddedBackend(b))
}

// embeddedBackend returns the backend that b embeds as an interface, or nil. Embedding hides the value's other methods,
// so the simplest wrapper would silently lose the comparison. Guessing is safe here, unlike for a description, because
// a needless contradiction only leaves state as it is.
func embeddedBackend(b Backend) Backend {
	v := reflect.Indirect(reflect.ValueOf(b))
	if v.Kind() != reflect.Struct {
		return nil
	}

	for _, f := range reflect.VisibleFields(v.Type()) {
		if !f.Anonymous || f.Type.Kind() != reflect.Interface || !f.Type.Implements(reflect.TypeFor[Backend]()) {
			continue
		}
		if field, err := v.FieldByIndexErr(f.Index); err == nil && field.CanInterface() {
			inner, _ := reflect.TypeAssert[Backend](field)
			return inner
		}
	}
	return nil
}
