package attach

import (
	"errors"
	"fmt"
	"slices"
)

// switchOn moves all points to the generation, or leaves them with the active one. From the state Activating on,
// recovery goes forward, so that a hook that has run is not removed again by a crash.
//
// With named, the caller has just named the points, and each must work. Otherwise they come from records:
// points that are gone are skipped, and not attached again, because their index may now belong to another interface.
func (g *Generation) switchOn(named bool) error {
	before, previous := g.state, g.a.find(Active)
	if before == Activating {
		before = Retired
	}
	if err := g.enter(Activating); err != nil {
		return err
	}
	if err := g.switchPoints(g.ordered(), named); err != nil {
		return errors.Join(err, g.rollBack(before))
	}
	if err := g.commit(previous); err != nil {
		return errors.Join(err, previous.enter(Active), g.rollBack(before))
	}
	if previous != nil {
		_ = previous.releaseOwn() // the generation is active; Retire tries again and reports the error
	}
	return nil
}

// switchPoints postpones a point whose anchor is missing, because the anchor may be the program of a later point.
func (g *Generation) switchPoints(points []*record, named bool) error {
	previous := g.a.find(Active)
	var postponed []*record
	for _, r := range points {
		err := g.a.at(r, func(p *place) error {
			if named || !previous.has(r.key) && p.owner() == nil {
				return g.claim(p)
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

func (g *Generation) commit(previous *Generation) error {
	if err := g.removeTaken(); err != nil {
		return err
	}
	if err := g.a.find(Replaced).enter(Retired); err != nil {
		return err
	}
	if err := previous.enter(Replaced); err != nil {
		return err
	}
	return g.enter(Active)
}

// committed returns the active generation, also between the last two steps of commit.
func (a *Attachment) committed() *Generation {
	if g := a.find(Active); g != nil || a.find(Replaced) == nil {
		return g
	}
	return a.find(Activating)
}

func (g *Generation) rollBack(state State) error {
	if err := errors.Join(g.enter(state), g.withdraw()); err != nil {
		return fmt.Errorf("switch back: %w", err)
	}
	return nil
}

// withdraw removes the programs of a generation that is not active from all points. If it returns nil, the kernel has
// confirmed that the generation is not attached.
func (g *Generation) withdraw() error {
	var errs []error
	for _, r := range slices.Backward(g.ordered()) {
		if active := g.a.find(Active); active.has(r.key) {
			err := g.a.at(active.records[r.key], func(p *place) error { return p.handOver(g, active) })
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
	active := g.a.find(Active)
	var errs []error
	waited := false
	for _, r := range slices.Backward(g.ordered()) {
		if active.has(r.key) {
			continue
		}
		needed := g.rank(r) < rankPlain // by the generation's other programs, and by packets that are still in them
		if needed && len(errs) > 0 {
			break
		}
		err := g.a.at(r, func(p *place) error {
			if needed && !waited && p.owner() != nil {
				if err := gracePeriod(); err != nil {
					return err
				}
				waited = true
			}
			if g.state == Replaced { // without the note, a rollback uses the position of the point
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
// [Attachment.Close]. The effects of [Attachment.Add] and [Attachment.Remove] stay.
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
		return g.switchOn(false)
	})
}

// recover finishes the work of a process that has ended. Errors of single points do not fail it, because the caller
// needs the attachment to correct them. Their generations stay, and Status and Retire report them.
func (a *Attachment) recover() error {
	if err := a.dropSpare(); err != nil {
		return err
	}
	if err := a.committed().enter(Active); err != nil {
		return err
	}
	if g := a.find(Activating); g != nil {
		_ = g.switchOn(false)
	}
	if err := a.retire(Loaded, Replaced); err != nil {
		return err
	}
	_ = a.collect()
	if g := a.find(Active); g != nil {
		return errors.Join(g.removeTaken(), g.openCollection())
	}
	return nil
}
