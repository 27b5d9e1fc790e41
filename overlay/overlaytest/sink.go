package overlaytest

import (
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/overlay"
)

// A recorder has only the three methods of [overlay.Sink]. It stores the nodes and the calls.
type recorder struct {
	mu         sync.Mutex
	nodes      map[string]overlay.Node
	calls      []call
	active     int           // calls that have not returned
	overlapped bool          // active has been above 1
	gate       chan struct{} // calls wait until it is closed; nil: they do not wait
}

// A call is one call of a sink.
type call struct {
	method     string
	nodes      map[string]overlay.Node // afterwards
	duplicates bool                    // a list had a name twice
}

func (r *recorder) Replace(nodes []overlay.Node) {
	r.record("Replace", func(c *call) {
		clear(c.nodes)
		for _, n := range nodes {
			c.nodes[n.Name] = clone(n)
		}
		c.duplicates = len(c.nodes) < len(nodes)
	})
}

func (r *recorder) Upsert(n overlay.Node) {
	r.record("Upsert", func(c *call) { c.nodes[n.Name] = clone(n) })
}

func (r *recorder) Delete(name string) {
	r.record("Delete", func(c *call) { delete(c.nodes, name) })
}

// record logs a call of the sink, and applies change to a copy of the nodes. It then waits for the gate, with which
// a test simulates a slow sink.
func (r *recorder) record(method string, change func(*call)) {
	r.mu.Lock()
	c := call{method: method, nodes: map[string]overlay.Node{}}
	maps.Copy(c.nodes, r.nodes)
	change(&c)
	r.nodes = c.nodes
	r.calls = append(r.calls, c)
	r.active++
	r.overlapped = r.overlapped || r.active > 1
	gate := r.gate
	r.mu.Unlock()

	if gate != nil {
		<-gate
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.active--
}

// hold makes calls wait until release is called.
func (r *recorder) hold() (release func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	gate := make(chan struct{})
	r.gate = gate
	return sync.OnceFunc(func() { close(gate) })
}

// history returns the calls so far, and whether any have overlapped.
func (r *recorder) history() (calls []call, overlapped bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.calls), r.overlapped
}

// differs returns the first difference between a list and the nodes after the last call.
func (r *recorder) differs(want []overlay.Node) error {
	calls, _ := r.history()
	if len(calls) == 0 {
		return fmt.Errorf("the sink has not been called, want %d nodes", len(want))
	}
	return calls[len(calls)-1].differs(want)
}

// differs returns an error unless the call has left the sink with exactly the wanted nodes.
func (c call) differs(want []overlay.Node) error {
	if c.duplicates {
		return fmt.Errorf("%s has a name twice", c.method)
	}

	extra := maps.Clone(c.nodes)
	for _, n := range want {
		got, ok := c.nodes[n.Name]
		if !ok {
			return fmt.Errorf("the sink lacks %s", n.Name)
		}
		if !got.Equal(n) {
			return fmt.Errorf("the sink has %+v, want %+v", got, n)
		}
		delete(extra, n.Name)
	}
	if len(extra) > 0 {
		return fmt.Errorf("the sink also has %v", slices.Sorted(maps.Keys(extra)))
	}
	return nil
}

// A wrapper embeds a tracker and overrides the three methods, as a program does that filters or counts nodes. Other
// methods of the tracker bypass the recorder.
type wrapper struct {
	*overlay.Tracker
	seen *recorder
}

func (w *wrapper) Replace(nodes []overlay.Node) { w.seen.Replace(nodes); w.Tracker.Replace(nodes) }
func (w *wrapper) Upsert(n overlay.Node)        { w.seen.Upsert(n); w.Tracker.Upsert(n) }
func (w *wrapper) Delete(name string)           { w.seen.Delete(name); w.Tracker.Delete(name) }

func clone(n overlay.Node) overlay.Node {
	n.PodCIDRs = slices.Clone(n.PodCIDRs)
	n.Addresses = slices.Clone(n.Addresses)
	n.Data = maps.Clone(n.Data)
	n.Private = slices.Clone(n.Private)
	return n
}
