package reconcile

import (
	"context"
	"fmt"
)

// Wait blocks until the actual state matches the desired state as of the call or later: the engine runs,
// every target has converged, and no delete is held back or under way. A delete that has failed does not count, as in
// [Status.Ready]. If ctx ends first, the error has the first reason why not. Wait may be called before Run.
//
// Wait includes the observations that earlier calls of [Engine.Trigger] have requested, and the repairs that follow
// from them. It does not wait for later triggers.
func (e *Engine) Wait(ctx context.Context) error {
	requested := make([]uint64, len(e.targets))
	for i, t := range e.targets {
		requested[i] = t.progress().triggers
	}

	for {
		// Take the channel before reading the targets, so that we can't miss a round that ends in between.
		e.mu.Lock()
		ended := e.ended
		e.mu.Unlock()

		err := e.reconciled(requested)
		if err == nil {
			return nil
		}

		select {
		case <-ended:
		case <-ctx.Done():
			return fmt.Errorf("wait until reconciled: %w: %w", context.Cause(ctx), err)
		}
	}
}

// reconciled returns the first reason why Wait must go on. requested has each target's triggers at the start of Wait.
func (e *Engine) reconciled(requested []uint64) error {
	status := Status{Running: e.running.Load()}
	var outdated error
	for i, t := range e.targets {
		p := t.progress()
		switch {
		case len(p.Held) == 1:
			return fmt.Errorf("target %s: 1 delete is held back", p.Name)
		case len(p.Held) > 1:
			return fmt.Errorf("target %s: %d deletes are held back", p.Name, len(p.Held))
		case p.deleting && status.Running:
			return fmt.Errorf("target %s: deletes are under way", p.Name)
		}

		status.Targets = append(status.Targets, p.TargetStatus)
		needsObserve := p.triggersServed < requested[i] || p.dependencyWritesSeen != p.dependencyWrites
		if needsObserve && outdated == nil {
			outdated = fmt.Errorf("target %s: an observation is outstanding", p.Name)
		}
	}

	// A failing key or a missing Replace says more than the observation that waits for it.
	if err := status.Ready(0); err != nil {
		return err
	}
	return outdated
}
