package overlay

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

// CacheOptions configure the copy of the nodes that an agent keeps on disk.
//
// An agent that starts without its source programs the stored nodes. Until the source delivers a list with the local
// node, the topology has a [Problem] of kind [Stale], and the engine holds all deletes back. A file that is damaged,
// too old, of an unknown version or of another node is reported and ignored, and replaced when the source delivers.
//
// The datapath may be newer than the file, for example after a kill or on a full disk.
// The agent omits the stored nodes that [Description].Contradicted names, so that their state stays as it is.
// If the local node is among them, it ignores the file.
type CacheOptions struct {
	Path   string        // the cache file, which gets mode 0600; missing directories are created
	MaxAge time.Duration // how long the nodes stay usable after an agent last reached its source; 0 means forever
	Wait   time.Duration // how long to wait for the source before programming the stored nodes; default 250 ms

	// SourceDown reports whether a running source is out of date, so that the stored nodes age. It may be nil.
	SourceDown func() bool
	// OnError is called when the file cannot be read or written, and with nil after the next successful write. The agent
	// continues. It may be nil.
	OnError func(error)

	// Tunnel has the port and the VNI of the backend. If they differ from the last run, nodes that do not advertise
	// parameters count as unchanged until Grace after that run. Self keeps the former values twice as long, so that the
	// backend still receives from nodes that changed later. Such a network can change node by node within Grace.
	//
	// [NewAgent] takes a field of 0 from the [Description] of the backend, and refuses a value that contradicts it.
	Tunnel Parameters
	Grace  time.Duration
	// EndGrace may be nil. Send on it once the other nodes are known to receive with Tunnel, as after the rollback of a
	// change that never reached them.
	EndGrace <-chan struct{}
}

func (o CacheOptions) validate() error {
	if min(o.MaxAge, o.Wait, o.Grace) < 0 {
		return fmt.Errorf("cache: maximum age %v, wait %v, grace %v: must not be negative", o.MaxAge, o.Wait, o.Grace)
	}
	return nil
}

// tunnel returns Tunnel, completed from the description of the backend.
func (o CacheOptions) tunnel(b Backend) (Parameters, error) {
	d, _ := Describe(b)
	described := Parameters{Port: d.Packets.Port, VNI: d.Packets.VNI}
	given := Parameters{Port: o.Tunnel.Port, VNI: o.Tunnel.VNI}

	// The two merges differ only if both sides set a field, to different values.
	if given.or(described) != described.or(given) {
		return Parameters{}, fmt.Errorf("cache: Tunnel %q: backend %s has %q; omit it, or change the backend",
			given, b.Name(), described)
	}
	return o.Tunnel.or(described), nil
}

const (
	savePause   = 200 * time.Millisecond // between two writes, to gather changes
	retryPause  = 5 * time.Second        // the same after a failed write
	heartbeat   = time.Minute            // between two writes that only update the timestamp
	spareLength = 64 << 10               // bytes by which a journal may exceed twice the size of its first line
)

// A cache keeps the nodes of a tracker on disk during one Run.
type cache struct {
	CacheOptions
	tracker *Tracker
	changed chan struct{} // of capacity 1

	unsaved    map[string][]Node // guarded by the tracker; nil: the source has not delivered yet
	head       page              // without nodes
	spareBytes int               // bytes that may be appended before the journal is rewritten
	failed     bool
}

// openCache gives the stored nodes to the tracker, before the source runs.
func openCache(ctx context.Context, o CacheOptions, t *Tracker, engine *reconcile.Engine) *cache {
	c := &cache{CacheOptions: o, tracker: t, changed: make(chan struct{}, 1)}
	c.Tunnel.MTU = 0 // an MTU change needs no grace period

	t.mu.Lock()
	c.head = page{Node: t.input.local.NodeName, Tunnel: c.Tunnel, Bare: c.Tunnel.Port != 0 && c.Tunnel.VNI == 0}
	input := t.input
	t.mu.Unlock()

	nodes, err := c.load()
	if d, _ := Describe(t.backend); d.Contradicted != nil && nodes != nil {
		input.rollout, input.previous = c.head.Roll, c.head.Left.From
		nodes, err = dropContradicted(ctx, d, input, nodes)
	}
	if err != nil {
		c.report(fmt.Errorf("read stored topology %s: %w; it is ignored, and will be replaced once the node list arrives",
			c.Path, err))
	}

	t.replan(func() {
		t.input.rollout, t.input.previous = c.head.Roll, c.head.Left.From
		t.onPlan = func(changed map[string][]Node) {
			engine.HoldDeletes(false)
			c.markUnsaved(changed)
		}
		if nodes[c.head.Node] != nil && !t.synced {
			engine.HoldDeletes(true)
			c.restore(nodes)
		}
	})
	return c
}

// load returns the file's usable nodes, and carries its timestamp and any parameter rollout over to c.head.
func (c *cache) load() (map[string][]Node, error) {
	last, nodes, err := readJournal(c.Path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, nil
	case err != nil:
		return nil, err
	case last.Node != c.head.Node:
		return nil, fmt.Errorf("it belongs to node %q, not to %q", last.Node, c.head.Node)
	}

	if last.Bare && c.Tunnel.VNI != 0 { // another kind of backend had that port, and may still have it
		last.Tunnel = Parameters{}
		last.Roll, last.Left = rollout{}, rollout{}
	}
	last.Tunnel = last.Tunnel.or(c.Tunnel) // a value that the last run did not store is not a change

	c.head.Time = last.Time
	c.head.Roll = c.nextRollout(last)
	if last.Tunnel != c.Tunnel {
		last.Left = rollout{From: last.Tunnel, Since: last.Time}
	}
	if time.Since(last.Left.Since) < 2*c.Grace {
		c.head.Left = last.Left
	}

	if age := time.Since(last.Time); c.MaxAge > 0 && age > c.MaxAge {
		return nil, fmt.Errorf("it is %v old, more than %v", age.Round(time.Second), c.MaxAge)
	}
	return nodes, nil
}

// dropContradicted removes the nodes that would change the datapath. It repeats, because a removal may admit the
// loser of a conflict.
func dropContradicted(ctx context.Context, d Description,
	input planInput, nodes map[string][]Node,
) (map[string][]Node, error) {
	trial := NewTracker(nil, TrackerOptions{})
	trial.input = input

	for before := -1; len(nodes) != before; {
		before = len(nodes)
		trial.Replace(slices.Concat(slices.Collect(maps.Values(nodes))...))
		t, _ := trial.Topology()

		names, err := d.Contradicted(ctx, t)
		if err != nil {
			return nil, err
		}
		if slices.Contains(names, input.local.NodeName) {
			return nil, errors.New("the datapath has different settings for this node, which may be newer")
		}

		for _, name := range names {
			delete(nodes, name)
		}
	}
	return nodes, nil
}

// nextRollout returns the rollout that applies to this run. One in progress continues, unless the node has gone back to
// the parameters that it started from.
func (c *cache) nextRollout(last page) rollout {
	r := last.Roll
	if time.Since(r.Since) >= c.Grace {
		r = rollout{From: last.Tunnel, Since: last.Time}
	}
	if r.From == c.Tunnel || c.Grace == 0 || time.Since(r.Since) >= c.Grace {
		return rollout{}
	}
	return r
}

// restore fills the index, so that the stored nodes also close gaps in the first list. It is called with the
// tracker locked.
func (c *cache) restore(nodes map[string][]Node) {
	for name, namesakes := range nodes {
		c.tracker.index.set(name, record{delivered: namesakes, full: namesakes[0]})
	}

	stale := problem(c.head.Node, Stale, "topology of", c.head.Time.UTC().Format(time.RFC3339),
		"is stale: it comes from %s, and nothing is deleted until a current node list arrives; "+
			"check the node source, such as the API server", c.Path)
	c.tracker.stale = &stale
}

// markUnsaved queues changed nodes for the next save. It is called with the tracker locked.
func (c *cache) markUnsaved(changed map[string][]Node) {
	if c.unsaved == nil {
		c.unsaved = map[string][]Node{}
	} else if len(changed) == 0 {
		return
	}

	maps.Copy(c.unsaved, changed)
	wait.Notify(c.changed)
}

// run saves changes until ctx ends.
func (c *cache) run(ctx context.Context) {
	t := c.tracker
	sourceOverdue := time.After(cmp.Or(c.Wait, 250*time.Millisecond))
	beat := time.Tick(heartbeat)
	rollEnded, leftEnded := c.head.Roll.after(c.Grace), c.head.Left.after(2*c.Grace)

	changed := c.changed // nil while saving is paused
	var nextSave time.Time
	var paused <-chan time.Time

	for {
		select {
		case <-ctx.Done():
			return
		case <-sourceOverdue:
			if _, known := t.Summary(); !known {
				t.replan(func() { t.synced = t.synced || t.stale != nil })
			}
		case <-c.EndGrace:
			rollEnded = time.After(0)
		case <-rollEnded:
			c.head.Roll = rollout{}
			t.replan(func() { t.input.rollout = rollout{} })
		case <-leftEnded:
			c.head.Left = rollout{}
			t.replan(func() { t.input.previous = Parameters{} })
		case <-beat:
			c.save()
		case <-changed:
			// Start the timer only when it's needed, so that a single change doesn't wake the process twice.
			if pause := time.Until(nextSave); pause > 0 {
				changed, paused = nil, time.After(pause)
			} else {
				nextSave = c.saveChanges()
			}
		case <-paused:
			changed = c.changed
			nextSave = c.saveChanges()
		}
	}
}

// saveChanges saves, and returns the earliest time at which to call it again.
func (c *cache) saveChanges() time.Time {
	select {
	case <-c.changed: // this write includes them
	default:
	}

	c.save()
	if c.failed { // each retry writes all nodes
		return time.Now().Add(retryPause)
	}
	return time.Now().Add(savePause)
}

// save appends the changed nodes to the journal, or rewrites it with all nodes.
func (c *cache) save() {
	all := c.spareBytes <= 0
	nodes, complete := c.takeUnsaved(all)
	if nodes == nil {
		return
	}

	sourceUp := func() bool { return c.SourceDown == nil || !c.SourceDown() }
	if c.head.Time.IsZero() || (complete && sourceUp()) {
		c.head.Time = time.Now()
	}

	line, err := c.head.encodeLine(nodes)
	switch {
	case err != nil:
	case all:
		err = startJournal(c.Path, line)
		c.spareBytes = len(line) + spareLength
	case appendJournal(c.Path, line) == nil:
		c.spareBytes -= len(line)
	default: // the file was removed or ends in a torn line, so rewrite it
		c.spareBytes = 0
		c.save()
		return
	}

	if err != nil {
		c.spareBytes = 0
		err = fmt.Errorf(
			"store topology in %s: %w; if the agent restarts while its node source is down, it will miss the latest nodes",
			c.Path, stripPath(err))
	}
	c.report(err)
}

// stripPath unwraps an [fs.PathError], because the message already names the file.
func stripPath(err error) error {
	var failure *fs.PathError
	if errors.As(err, &failure) {
		return failure.Err
	}
	return err
}

// takeUnsaved returns the unsaved nodes, or all of them, and whether the source's latest list is in use.
// It returns nil before the source has delivered.
func (c *cache) takeUnsaved(all bool) (nodes map[string][]Node, complete bool) {
	t := c.tracker
	t.mu.Lock()
	defer t.mu.Unlock()
	if c.unsaved == nil {
		return nil, false
	}

	nodes, c.unsaved = c.unsaved, map[string][]Node{}
	c.head.Node = t.input.local.NodeName
	if all {
		clear(nodes)
		for name := range t.index.records {
			nodes[name], _ = t.index.nodes(name, t.input.policy.addressPolicy())
		}
	}
	return nodes, t.deferred == nil
}

// report passes each error to OnError, and nil for the first success after one.
func (c *cache) report(err error) {
	if c.OnError != nil && (err != nil || c.failed) {
		c.OnError(err)
	}
	c.failed = err != nil
}
