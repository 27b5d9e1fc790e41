package reconcile

import (
	"cmp"
	"context"
	"slices"
	"time"
)

// runDeletes is the table's part in the second half of a round.
func (t *Table[K, V]) runDeletes(ctx context.Context, r *round) {
	w := &t.work
	deletes, wasQueued := w.pendingDeletes, w.queued
	w.pendingDeletes, w.queued = nil, false

	switch phase := t.opts.Phase; {
	case r.deletesBlocked(phase):
		t.postponeDeletes(r, deletes)
	case r.paused || (r.deletingPhase != nil && phase < *r.deletingPhase):
		w.queued = true
		t.postponeDeletes(r, deletes)
	default:
		t.writeDeletes(ctx, r, deletes)
	}

	if !w.queued {
		w.writes.Add(w.uncountedDeletes)
		w.uncountedDeletes = 0
	}
	if len(deletes) > 0 || w.queued != wasQueued {
		t.publish()
	}

	held := len(w.held)
	if !w.queued {
		held += len(w.postponed)
	}
	r.Held += held
	if held > 0 || t.deleteFailed() {
		r.blockDeletes(t.opts.Phase)
	}
}

// writeDeletes deletes keys for one turn, and postpones the rest. Unlike creates, these need no backlog, so the table's
// own creates and changes do not wait for them.
func (t *Table[K, V]) writeDeletes(ctx context.Context, r *round, deletes []change[K, V]) {
	w := &t.work
	rest := t.write(ctx, r, t.untriedFirst(deletes), time.Now().Add(maxTurn))
	if ctx.Err() != nil {
		w.needsObserve = w.needsObserve || len(rest) > 0
		return
	}

	// A failing key keeps its retry, and with it the limit on how long lower phases wait for it.
	rest = slices.DeleteFunc(rest, func(c change[K, V]) bool { return w.failing[c.key] != nil })
	if len(rest) > 0 {
		w.queued = true
		t.postponeDeletes(r, rest)
		r.deletingPhase = &t.opts.Phase
	}
}

// guardDeletes returns the deletes that may go ahead. If there are surprisingly many (see [Options].MaxDeleteShare), it
// holds them until a full observation confirms them at least HoldFor later. That gives a source that lost its data
// time to recover. A delete that passed the guard and then waited for higher phases doesn't have to pass again.
func (t *Table[K, V]) guardDeletes(r *round, deletes []change[K, V], observed bool) []change[K, V] {
	w := &t.work
	now := time.Now()
	before, passed := w.held, w.postponed
	w.held, w.postponed = map[K]time.Time{}, nil

	alreadyPassed := 0
	for _, c := range deletes {
		if passed[c.key] {
			alreadyPassed++
		}
	}
	if !t.exceedsDeleteLimit(r.opts, len(deletes)-alreadyPassed, len(w.seen.vals)-alreadyPassed) {
		return deletes
	}

	var released []change[K, V]
	for _, c := range deletes {
		since, wasHeld := before[c.key]
		confirmed := wasHeld && observed && now.Sub(since) >= r.opts.HoldFor
		if passed[c.key] || confirmed {
			released = append(released, c)
			continue
		}

		if !wasHeld {
			since = now
		}
		w.held[c.key] = since
		t.forgetAttempt(c.key) // it waits for the second observation, not for a retry
	}

	if len(w.held) > len(before) {
		r.active = true
		r.opts.Log.Warn("deletes held back until a second read confirms them", "target", t.name, "deletes", len(w.held),
			"observed", len(w.seen.vals), "next look", r.opts.HoldFor)
	}
	return released
}

// confirmationDue reports whether deletes have been held for long enough.
func (t *Table[K, V]) confirmationDue(r *round, now time.Time) bool {
	for _, since := range t.work.held {
		if now.Sub(since) >= r.opts.HoldFor {
			return true
		}
	}
	return false
}

// exceedsDeleteLimit reports whether the number of deletes, compared with the observed keys, is probably an accident.
func (t *Table[K, V]) exceedsDeleteLimit(o Options, deletes, observed int) bool {
	return deletes > max(cmp.Or(t.opts.DeleteFloor, o.DeleteFloor), 0) &&
		float64(deletes) > o.MaxDeleteShare*float64(observed)
}

// maxBlockingTries is how often a delete may fail in a row before lower phases stop waiting for it, which takes about
// 1.5 s with the default back-off. A delete that always fails must not block them forever.
const maxBlockingTries = 5

// blockDeletes makes the deletes of lower phases wait, because keys of this phase still need the objects of those
// phases. It is called in descending order of phases, so the first call counts.
func (r *round) blockDeletes(phase int) {
	if r.blockingPhase == nil {
		r.blockingPhase = &phase
	}
}

func (r *round) deletesBlocked(phase int) bool {
	return r.blockingPhase != nil && phase < *r.blockingPhase
}

// postponeDeletes leaves deletes for a later round. It needs no timer, because the blocking target's retry, second
// observation or next turn starts that round.
func (t *Table[K, V]) postponeDeletes(r *round, deletes []change[K, V]) {
	w := &t.work
	before := len(w.postponed)
	for _, c := range deletes {
		if _, wanted := t.desiredValue(c.key); wanted {
			continue
		}
		if w.postponed == nil {
			w.postponed = map[K]bool{}
		}
		w.postponed[c.key] = true
		t.forgetAttempt(c.key) // it waits for its turn, not for a retry
	}

	if len(w.postponed) > before && !w.queued {
		r.opts.Log.Debug("deletes wait for higher phases", "target", t.name, "deletes", len(w.postponed))
	}
}

// deleteFailed reports whether lower phases have to wait for a failed delete.
func (t *Table[K, V]) deleteFailed() bool {
	for _, a := range t.work.failing {
		if a.deleting && a.err != nil && a.tries < maxBlockingTries {
			return true
		}
	}
	return false
}

// holdLowerPhases marks the deletes that would have to wait for held deletes of a higher phase.
func (p Plan) holdLowerPhases() {
	var r round
	for _, t := range slices.Backward(p.Targets) {
		for j := range t.Changes {
			c := &t.Changes[j]
			blocked := c.Op == Remove && r.deletesBlocked(t.Phase)
			c.Held = c.Held || blocked
			if c.Held {
				r.blockDeletes(t.Phase)
			}
		}
	}
}
