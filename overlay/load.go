package overlay

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// Load gives the backend one topology, so that [reconcile.Engine.Plan] shows the changes that [Agent.Run] would make.
// It writes neither to the data path nor to the cache. The agent must not be run afterwards.
//
// If the source fails, is down ([CacheOptions].SourceDown) or does not deliver before ctx ends, Load uses the stored
// nodes, with a problem of kind [Stale]. Without them it fails.
func (a *Agent) Load(ctx context.Context) error {
	t := a.Tracker
	if a.cache.Path != "" {
		openCache(ctx, *a.cache, t, a.Engine)
	}
	known := func() bool { _, known := t.Summary(); return known }
	err := a.runSourceUntil(ctx, func() bool { return known() || a.cache.SourceDown != nil && a.cache.SourceDown() })
	t.replan(func() { t.synced = t.synced || t.stale != nil })
	switch {
	case known():
		return nil
	case err != nil:
		return fmt.Errorf("load nodes: %w", err)
	}
	return errors.New("load nodes: the source is down")
}

func (a *Agent) runSourceUntil(ctx context.Context, enough func() bool) error {
	running, stop := context.WithCancel(ctx)
	defer stop()
	ended := make(chan error)
	go func() { ended <- a.source.Run(running, a.Tracker) }()
	for look := time.Tick(5 * time.Millisecond); ; {
		select {
		case err := <-ended:
			return errors.Join(err, context.Cause(ctx))
		case <-look:
			if enough() {
				stop()
			}
		}
	}
}
