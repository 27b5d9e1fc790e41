package overlay

import (
	"context"

	"github.com/cnikit/cnikit/reconcile"
)

// A Backend writes a topology to the datapath. It does not run by itself: it provides targets for an engine.
//
// To change part of a backend, embed it in a struct and override those methods.
type Backend interface {
	Name() string
	// Describe returns the same description on each call, without I/O. Package overlay/filter uses it to protect the
	// backend's packets, and package overlay/agent derives the pod MTU, readiness and warnings from it.
	Describe() Description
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
// A wrapper gets whole topologies unless it implements both methods itself.
type IncrementalBackend interface {
	Backend
	// ChangePeers is like SetTopology with the last topology and these changes. A [Tracker] calls it only if the last call
	// succeeded, and Self is neither nil nor changed.
	ChangePeers(c Change) error
	// AcceptsChanges reports whether ChangePeers may replace the SetTopology of b: return b == the receiver. A type that
	// embeds the backend and overrides SetTopology inherits both methods, and must still receive every topology.
	AcceptsChanges(b Backend) bool
}
