package overlay

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cnikit/cnikit/reconcile"
)

// RunOptions configure [Run] and [NewAgent].
type RunOptions struct {
	Tracker TrackerOptions    // Local.NodeName is required
	Engine  reconcile.Options // its Targets run beside the backend's
	Cache   CacheOptions      // the topology on disk; off without a Path
}

// Run reconciles the datapath of this node with the nodes of the source, and repairs drift. It returns nil when ctx
// ends, and an error when the source, the engine or the backend's Watch cannot continue. The datapath is kept in both
// cases. A nil source or backend is an error.
//
// Run is only the core of a node agent: it installs no CNI plugins or conflist, and no filter that protects the tunnel.
// Most programs want [github.com/cnikit/cnikit/overlay/agent], which adds those.
func Run(ctx context.Context, source Source, backend Backend, o RunOptions) error {
	if source == nil {
		return errors.New("source: is nil; pass one, or use NewAgent and feed its Tracker yourself")
	}

	a, err := NewAgent(source, backend, o)
	if err != nil {
		return err
	}
	return a.Run(ctx)
}

// An Agent is the loop behind [Run], for programs that use its parts while it runs:
// [reconcile.Engine.Wait] returns when the datapath matches the nodes.
type Agent struct {
	Tracker *Tracker
	Engine  *reconcile.Engine

	source  Source // nil: the caller feeds the tracker or the backend
	backend Backend
	cache   *CacheOptions
}

// NewAgent returns an agent that [Agent.Run] starts. A nil backend is an error.
//
// A program with its own loop, such as a controller, passes a nil source. It then either delivers the nodes to
// [Agent].Tracker, as a source would, or builds a [Topology] and calls the backend's SetTopology. [RunOptions].Cache
// needs the former: it stores the tracker's nodes, and holds all deletes back until the tracker gets a current list.
func NewAgent(source Source, backend Backend, o RunOptions) (*Agent, error) {
	if backend == nil {
		return nil, errors.New("backend: is nil; pass one, or use NewTracker if you only need the topology")
	}
	if err := o.Cache.validate(); err != nil {
		return nil, err
	}
	tunnel, err := o.Cache.tunnel(backend)
	if err != nil {
		return nil, err
	}
	o.Cache.Tunnel = tunnel

	o.Engine.Targets = slices.Concat(backend.Targets(), o.Engine.Targets)
	engine, err := reconcile.New(o.Engine)
	if err != nil {
		return nil, err
	}

	tracker := NewTracker(backend, o.Tracker)
	tracker.flush = engine.Flush
	return &Agent{Tracker: tracker, Engine: engine, source: source, backend: backend, cache: &o.Cache}, nil
}

// Problems returns the problems of the topology and of the backend ([Description].Problems), sorted by node, kind and
// message. [Tracker] and its callbacks only have the former. It may be called from any goroutine.
func (a *Agent) Problems() []Problem {
	t, _ := a.Tracker.Summary()
	problems := slices.Clone(t.Problems)
	if d, _ := Describe(a.backend); d.Problems != nil {
		problems = append(problems, d.Problems()...)
	}
	return sortProblems(problems)
}

// Run runs the agent, as described for the function [Run].
func (a *Agent) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	parts := map[string]func() error{
		"engine":  func() error { return a.Engine.Run(ctx) },
		"backend": func() error { return a.backend.Watch(ctx, a.Engine.Trigger) },
	}
	if a.source != nil {
		parts["source"] = func() error { return a.source.Run(ctx, a.Tracker) }
	}
	if a.cache.Path != "" {
		c := openCache(ctx, *a.cache, a.Tracker, a.Engine)
		defer c.save() // after the source has ended
		parts["cache"] = func() error { c.run(ctx); return nil }
	}

	failed := make(chan error, len(parts))
	var running sync.WaitGroup
	for name, run := range parts {
		running.Go(func() {
			if err := run(); err != nil {
				failed <- fmt.Errorf("%s: %w", name, err)
				cancel()
			}
		})
	}

	running.Wait()
	close(failed)
	return <-failed // the first error, or nil
}

// Load gives the backend one topology, so that [reconcile.Engine.Plan] shows the changes that [Agent.Run] would make.
// It writes neither to the datapath nor to the cache. The agent must not be run afterwards.
//
// If the source fails, is down ([CacheOptions].SourceDown) or does not deliver before ctx ends, Load uses the stored
// nodes, with a problem of kind [Stale]. Without them it fails, as it does for an agent without a source.
func (a *Agent) Load(ctx context.Context) error {
	if a.source == nil {
		return errors.New("load nodes: the agent has no source; feed its Tracker instead of calling Load")
	}

	t := a.Tracker
	if a.cache.Path != "" {
		openCache(ctx, *a.cache, t, a.Engine)
	}

	known := func() bool { _, known := t.Summary(); return known }
	sourceDown := func() bool { return a.cache.SourceDown != nil && a.cache.SourceDown() }
	err := a.runSourceUntil(ctx, func() bool { return known() || sourceDown() })

	// Fall back to the stored nodes, if there are any.
	t.replan(func() { t.synced = t.synced || t.stale != nil })
	switch {
	case known():
		return nil
	case err != nil:
		return fmt.Errorf("load nodes: %w", err)
	}
	return errors.New("load nodes: the source is down")
}

// runSourceUntil feeds the tracker from the source until enough reports true, ctx ends or the source fails. It waits
// for the source to return.
func (a *Agent) runSourceUntil(ctx context.Context, enough func() bool) error {
	running, stop := context.WithCancel(ctx)
	defer stop()

	ended := make(chan error)
	go func() { ended <- a.source.Run(running, a.Tracker) }()

	for poll := time.Tick(5 * time.Millisecond); ; {
		select {
		case err := <-ended:
			return errors.Join(err, context.Cause(ctx))
		case <-poll:
			if enough() {
				stop()
			}
		}
	}
}
