package reconcile

import (
	"maps"
	"slices"
	"time"
)

const (
	// maxTurn is how long a table writes before the others get their turn. Each further round costs a call of OnRound.
	maxTurn = 250 * time.Millisecond

	// maxTakingTurns is how long slow tables may follow each other without a gap. After that no further one pauses,
	// because deletes and first convergences wait for a round without any.
	maxTakingTurns = time.Minute
)

// A backlog is the rest of a comparison, while its creates and changes are being written. The table neither observes
// nor takes changes until it is done, so that it converges at the end, however many changes follow.
type backlog[K comparable, V any] struct {
	applies, deletes []change[K, V]
	observed         bool // The comparison was a full one.
}

// turnEnd returns when a table that begins or resumes its creates and changes has to pause, or zero for never.
func (r *round) turnEnd(resumed bool) time.Time {
	if !resumed && r.overdue {
		return time.Time{}
	}
	return time.Now().Add(maxTurn)
}

// mayOvertake reports whether the table may work while an earlier one has a backlog.
func (t *Table[K, V]) mayOvertake() bool { return !t.work.lastSuccess.IsZero() }

// awaitOwnChanges extends the pause by a round if the table has finished its backlog, but has yet to take the changes
// that came meanwhile. The deletes and deferred keys of other tables may depend on those.
func (t *Table[K, V]) awaitOwnChanges(r *round) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.work.backlog == nil && len(t.changed) > 0 {
		r.paused = true
		r.changesLeft = r.changesLeft || t.touched
	}
}

// noteChangesLeft tells the later tables of a round if this one leaves new changes unwritten because of a backlog.
func (t *Table[K, V]) noteChangesLeft(r *round) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.touched && r.paused && !t.work.converged {
		r.changesLeft = true
	}
	t.touched = false
}

// deferChanges sets aside the changed keys that have arrived together with the unwritten changes of an earlier table,
// because they may depend on those. They return when no earlier table has a backlog.
func (t *Table[K, V]) deferChanges(r *round) {
	w := &t.work
	switch {
	case r.changesLeft:
		w.deferred, w.changed = union(w.deferred, w.changed), nil
	case !r.paused:
		w.changed, w.deferred = union(w.changed, w.deferred), nil
	}
}

// withoutDeferred removes the changes of deferred keys, which a full comparison also finds.
func (t *Table[K, V]) withoutDeferred(changes []change[K, V]) []change[K, V] {
	if len(t.work.deferred) == 0 {
		return changes
	}
	return slices.DeleteFunc(changes, func(c change[K, V]) bool {
		_, deferred := t.work.deferred[c.key]
		return deferred
	})
}

// union returns the keys of both sets. It reuses one of them.
func union[K comparable](a, b map[K]struct{}) map[K]struct{} {
	if a == nil {
		return b
	}
	maps.Copy(a, b)
	return a
}

// untriedFirst orders deletes by their last failure, so that keys which always time out cannot use up every turn.
func (t *Table[K, V]) untriedFirst(deletes []change[K, V]) []change[K, V] {
	failing := t.work.failing
	if len(failing) == 0 {
		return deletes
	}

	failedAt := func(c change[K, V]) (at time.Time) {
		if a := failing[c.key]; a != nil {
			at = a.at
		}
		return at
	}
	slices.SortStableFunc(deletes, func(a, b change[K, V]) int { return failedAt(a).Compare(failedAt(b)) })
	return deletes
}
