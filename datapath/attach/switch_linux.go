package attach

import (
	"errors"
	"fmt"
	"slices"
)

// recordedPoints tells switchOn that the points come from stored records, not from the caller.
const recordedPoints = false

// switchOn moves all points to the generation, or leaves them with the active one. Once the state is Activating,
// recovery rolls forward, so that a crash never removes a hook that has already run.
//
// With named, the caller has just named the points, and each must work. Otherwise they come from records:
// points that are gone are skipped, and not attached again, because their index may now belong to another interface.
func (g *Generation) switchOn(named bool) error {
	previous := g.attachment.find(Active)
	onFailure := g.state
	if onFailure == Activating {
		onFailure = Retired
	}

	if err := g.setState(Activating); err != nil {
		return err
	}
	if err := g.switchPoints(g.ordered(), named); err != nil {
		return errors.Join(err, g.rollBack(onFailure))
	}

	err := g.movePins(previous)
	if err == nil {
		err = g.commit(previous)
	}
	if err != nil {
		return errors.Join(err, previous.setState(Active), previous.movePins(g), g.rollBack(onFailure))
	}

	if previous != nil {
		_ = previous.releaseOwn() // the generation is active; Retire tries again and reports the error
	}
	return nil
}

// switchPoints switches the points in order. It postpones a point whose anchor is missing, because the anchor may be
// the program of a later point.
func (g *Generation) switchPoints(points []*record, named bool) error {
	previous := g.attachment.find(Active)
	var postponed []*record
	for _, r := range points {
		err := g.attachment.withPlace(r, func(p *place) error {
			if named {
				return g.install(p)
			}
			if !previous.has(r.key) && p.owner() == nil { // a new point that is not attached yet
				return g.install(p)
			}
			return p.swap(g)
		})
		switch {
		case errors.Is(err, errNoAnchor) && g.rank(r) == rankAnchored && len(postponed) < len(points)-1:
			postponed = append(postponed, r)
		case err != nil && (named || !errors.Is(err, ErrGone)):
			return err
		}
	}

	if len(postponed) == 0 {
		return nil
	}
	return g.switchPoints(postponed, named)
}

// commit makes the generation the active one, and keeps only the previous one for a rollback.
func (g *Generation) commit(previous *Generation) error {
	if err := g.removeTaken(); err != nil {
		return err
	}
	if err := g.attachment.find(Replaced).setState(Retired); err != nil {
		return err
	}
	if err := previous.setState(Replaced); err != nil {
		return err
	}
	return g.setState(Active)
}

// committed returns the active generation, also between the last two steps of commit.
func (a *Attachment) committed() *Generation {
	if g := a.find(Active); g != nil || a.find(Replaced) == nil {
		return g
	}
	return a.find(Activating)
}

func (g *Generation) rollBack(state State) error {
	if err := errors.Join(g.setState(state), g.withdraw()); err != nil {
		return fmt.Errorf("switch back: %w", err)
	}
	return nil
}

// withdraw removes the programs of a generation that is not active from all points. If it returns nil, the kernel has
// confirmed that the generation is not attached.
func (g *Generation) withdraw() error {
	var errs []error
	for _, r := range slices.Backward(g.ordered()) {
		if active := g.attachment.find(Active); active.has(r.key) {
			err := g.attachment.withPlace(active.records[r.key], func(p *place) error { return p.handOver(g, active) })
			errs = append(errs, except(err, ErrGone, ErrTaken))
		}
	}

	if err := errors.Join(append(errs, g.releaseOwn())...); err != nil {
		return err
	}
	return g.removeTaken()
}

// releaseOwn releases the points that the active generation does not have.
func (g *Generation) releaseOwn() error {
	active := g.attachment.find(Active)
	var errs []error
	waited := false
	for _, r := range slices.Backward(g.ordered()) {
		if active.has(r.key) {
			continue
		}

		// The generation's other programs, and packets still in them, need its exit handlers and tail call targets.
		needed := g.rank(r) < rankPlain
		if needed && len(errs) > 0 {
			break
		}

		err := g.attachment.withPlace(r, func(p *place) error {
			if needed && !waited && p.owner() != nil {
				if err := waitGracePeriod(); err != nil {
					return err
				}
				waited = true
			}
			if g.state == Replaced { // best effort: otherwise a rollback uses the point's Before and After
				_ = p.visit(func(s site) error { return p.notePosition(g, s) })
			}
			return p.release()
		})
		if err != nil {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// Rollback makes the previous generation active again, as [Generation.Activate] does. It is possible until [Retire] or
// [Attachment.Close]. The effects of [Attachment.Add] and [Attachment.Remove] stay. So do the writes to masks,
// variables and maps, as far as the entries fit, except for a migrated map or a new PROG_ARRAY.
func (a *Attachment) Rollback() error {
	return a.do("roll back", func() error {
		g := a.find(Replaced)
		if g == nil {
			return errors.New("the attachment does not have a previous generation: apply the earlier plan again")
		}

		for _, r := range g.records {
			if err := g.check(r, g.records); err != nil {
				return err
			}
		}

		// The copy is best effort: entries that no longer fit must not prevent a rollback.
		g.inheritBack(a.find(Active))
		_ = g.inherited.catchUp(g)
		if err := g.switchOn(recordedPoints); err != nil {
			return err
		}
		_ = g.inherited.catchUp(g)
		return nil
	})
}

// recover finishes the work of a process that has exited. It tolerates errors at individual points, because the caller
// needs the attachment to correct them. Their generations stay, and Status and Retire report them.
func (a *Attachment) recover() error {
	if err := a.dropSpare(); err != nil {
		return err
	}

	if err := a.committed().setState(Active); err != nil {
		return err
	}
	if g := a.find(Activating); g != nil {
		_ = g.switchOn(recordedPoints)
	}

	if err := a.retire(Loaded, Replaced); err != nil {
		return err
	}
	_ = a.removeRetired()

	if g := a.find(Active); g != nil {
		return errors.Join(g.removeTaken(), g.openCollection())
	}
	return nil
}
