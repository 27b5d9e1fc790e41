package overlay

import "context"

// A Source delivers nodes.
type Source interface {
	// Run delivers to sink until ctx ends, and then returns nil. It returns an error when it cannot continue.
	// The sink may be of any type: use [Amend] and [Flush] instead of a type assertion.
	Run(ctx context.Context, sink Sink) error
}

// A Sink receives the nodes of a source. Its methods return soon and may be called from one goroutine at a time.
// They must not write into the slices and the map of a [Node], which the source may still use.
//
// The three methods are the whole contract. A type that embeds a sink, also a [*Tracker], and overrides them gets
// every node. Give it the method Unwrap() Sink too, so that [Flush] reaches the embedded sink.
type Sink interface {
	Replace(nodes []Node) // all nodes; the first call marks the source as complete
	Upsert(node Node)     // a node was added or changed
	Delete(name string)   // a node was deleted; an unknown name is ignored
}

// An IncrementalSink is a [Sink] that takes a new list as its difference from the last one. Sources call [Amend].
type IncrementalSink interface {
	Sink
	// Amend is like Replace with the nodes delivered so far, in which the nodes with the missing names are removed,
	// and then the changed nodes are added or replaced.
	Amend(changed []Node, missing []string)
	// AcceptsAmend reports whether Amend may replace the Replace of s: return s == the receiver, a pointer. A type
	// that embeds the sink and overrides Replace inherits both methods, and must still receive every list.
	AcceptsAmend(s Sink) bool
}

// Amend delivers a new list to any sink in one call, after the first Replace. An [IncrementalSink] gets the changed
// nodes and the missing names; any other sink gets the whole new list from all, by Replace. The result is the same:
// unlike with Upsert and Delete, all changes take effect at once, and a [Tracker] defers a list without the local node.
func Amend(sink Sink, changed []Node, missing []string, all func() []Node) {
	if s, ok := sink.(IncrementalSink); ok && s.AcceptsAmend(sink) {
		s.Amend(changed, missing)
		return
	}
	sink.Replace(all())
}

// Flush marks the changes that a source has delivered so far as complete, see [Tracker.Flush]. It calls the method
// Flush() of the sink, or of the sink that its method Unwrap() Sink returns. Without either, the changes are
// programmed after the delay of [reconcile.Options].Coalesce.
func Flush(sink Sink) {
	switch s := sink.(type) {
	case interface{ Flush() }:
		s.Flush()
	case interface{ Unwrap() Sink }:
		Flush(s.Unwrap())
	}
}
