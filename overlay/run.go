package overlay

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/cnikit/cnikit/reconcile"
)

// RunOptions configure [Run] and [NewAgent].
type RunOptions struct {
	Tracker TrackerOptions    // Local.NodeName is required
	Engine  reconcile.Options // its Targets run beside the backend's
	Cache   CacheOptions      // the topology on disk; off without a Path
}

// Run is a complete node agent: it reconciles the data path of this node with the nodes of
// the source, and repairs drift. It returns nil when ctx ends, and an error when the source,
// the engine or the backend's Watch cannot continue. The data path is kept in both cases.
func Run(ctx context.Context, source Source, backend Backend, o RunOptions) error {
	a, err := NewAgent(source, backend, o)
	if err != nil {
		return err
	}
	return a.Run(ctx)
}

// An Agent is the node agent of [Run], for programs that use its parts while it runs:
// [reconcile.Engine.Wait] returns when the data path matches the nodes.
type Agent struct {
	Tracker *Tracker
	Engine  *reconcile.Engine

	source  Source
	backend Backend
	cache   *CacheOptions
}

// NewAgent returns an agent that [Agent.Run] starts.
func NewAgent(source Source, backend Backend, o RunOptions) (*Agent, error) {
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

// Run is the function [Run].
func (a *Agent) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	parts := map[string]func() error{
		"source":  func() error { return a.source.Run(ctx, a.Tracker) },
		"engine":  func() error { return a.Engine.Run(ctx) },
		"backend": func() error { return a.backend.Watch(ctx, a.Engine.Trigger) },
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
	return <-failed
}
