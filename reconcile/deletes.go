package reconcile

import (
	"cmp"
	"slices"
	"time"
)

// guard returns the deletes that may be carried out. If their number is surprising, see [Options].MaxDeleteShare, they
// are held until a full observation, HoldFor or more after the first, confirms them: this gives a source that lost its
// data time to recover. A delete that has passed the guard does not have to pass it again after it waited for its turn.
func (t *Table[K, V]) guard(r *round, deletes []change[K, V], looked bool) []change[K, V] {
	w, now := &t.work, time.Now()
	before, passed := w.held, w.passed
	w.held, w.passed = map[K]time.Time{}, nil
	already := 0
	for _, c := range deletes {
		if passed[c.key] {
			already++
		}
	}
	if !t.exceedsDeleteLimit(r.opts, len(deletes)-already, len(w.seen.vals)-already) {
		return deletes
	}
	var released []change[K, V]
	for _, c := range deletes {
		since, ok := before[c.key]
		if passed[c.key] || ok && looked && now.Sub(since) >= r.opts.HoldFor {
			released = append(released, c)
			continue
		}
		if !ok {
			since = now
		}
		w.held[c.key] = since
		t.forget(c.key) // it waits for the second observation, not for a retry
	}
	if len(w.held) > len(before) {
		r.active = true
		r.opts.Log.Warn("deletes held back until a second look agrees", "target", t.name, "deletes", len(w.held),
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

// grace is the number of consecutive failures for which lower phases wait for a delete, about a second and a half with
// the default back-off. A delete that always fails must not block all lower phases for ever.
const grace = 5

// blockDeletes makes the deletes of lower phases wait, because keys of this phase still need the objects of those
// phases. It is called in descending order of phases, so the first call counts.
func (r *round) blockDeletes(phase int) {
	if r.lowest == nil {
		r.lowest = &phase
	}
}

func (r *round) deletesBlocked(phase int) bool { return r.lowest != nil && phase < *r.lowest }

// pause postpones the deletes of this round. The target for which they wait causes the next round by its retry or
// second observation.
func (t *Table[K, V]) pause(r *round) {
	w := &t.work
	before := len(w.passed)
	for _, c := range w.doomed {
		if _, wanted := t.want(c.key); wanted {
			continue
		}
		if w.passed == nil {
			w.passed = map[K]bool{}
		}
		w.passed[c.key] = true
		t.forget(c.key) // it waits for its turn, not for a retry
	}
	if len(w.passed) > before {
		r.opts.Log.Debug("deletes wait for higher phases", "target", t.name, "deletes", len(w.passed))
	}
}

// deleteFailed reports whether lower phases have to wait for a failed delete.
func (t *Table[K, V]) deleteFailed() bool {
	for _, a := range t.work.failing {
		if a.deleting && a.err != nil && a.tries < grace {
			return true
		}
	}
	return false
}

// hold marks as held the deletes of a plan that would have to wait for held deletes of a higher phase.
func (p Plan) hold() {
	var r round
	for _, t := range slices.Backward(p.Targets) {
		for j := range t.Changes {
			c := &t.Changes[j]
			c.Held = c.Held || c.Op == Remove && r.deletesBlocked(t.Phase)
			if c.Held {
				r.blockDeletes(t.Phase)
			}
		}
	}
}
