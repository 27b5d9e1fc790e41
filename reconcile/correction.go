package reconcile

import (
	"reflect"
	"time"
)

// A correction records the writes for a key's expected differences, until an observation finds the desired value.
//
// Unlike a repair, a correction need not last, because normal operation may cause the next difference at any time. It
// only has to work, so the engine observes the store right after it. Corrections have a back-off of their own, so that
// they neither delay a repair nor hide a fight.
type correction[V any] struct {
	attempt // Its tries count the writes in a row that found the same value.

	observed V         // The last write found this value.
	writes   int       // It counts all writes, whichever value they found.
	since    time.Time // The first write happened then.
}

const (
	// maxCorrections is how often a write may find the same value before the key counts as contested. It is generous,
	// because a new difference that arrives between a write and the next observation can look like the old one.
	maxCorrections = 25

	// maxCatchUp is how long a key may have ever new differences without once having its desired value. After that, we
	// assume a store whose observed value changes by itself.
	maxCatchUp = 10 * time.Minute
)

// isExpected reports whether a change corrects a difference that comes from normal operation. The caller holds t.mu.
func (t *Table[K, V]) isExpected(c change[K, V]) bool {
	return c.op == Modify && t.opts.Expected != nil && t.opts.Expected(c.desired, *c.observed)
}

// recordCorrection records a successful write for an expected difference, and requests the observation that shows
// whether it has worked.
func (t *Table[K, V]) recordCorrection(r *round, c change[K, V], now time.Time) {
	w := &t.work
	w.needsObserve = true

	delete(w.failing, c.key)
	if a := w.attempts[c.key]; a != nil && a.err != nil {
		delete(w.attempts, c.key)
		delete(w.warned, c.key) // log the next failure at once
	}

	last := w.corrections[c.key]
	if last == nil {
		last = &correction[V]{since: now}
		w.corrections[c.key] = last
	}

	if now.Sub(last.since) < maxCatchUp && !reflect.DeepEqual(last.observed, *c.observed) {
		last.tries = 0
	}
	last.observed = *c.observed
	last.tries++
	last.writes++
	last.routine = last.tries < maxCorrections
	last.due = now.Add(last.pause(r))
}

// pause returns how long the next write has to wait if this one has not worked.
func (c *correction[V]) pause(r *round) time.Duration {
	switch {
	case c.writes <= maxRepairs:
		return 0
	case c.routine: // it only prevents a busy loop, so it does not grow
		return r.backoff(1)
	default:
		return r.backoff(c.tries - maxCorrections + 1)
	}
}
