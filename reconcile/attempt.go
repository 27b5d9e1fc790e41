package reconcile

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// An attempt records the last operation on a key, if it failed or repaired drift. Recorded repairs prevent a busy
// loop between two parties that undo each other's work, or with a store that reports other values than it is given:
// each write causes an event that triggers an observation, which causes the next write.
type attempt struct {
	name     string // the key as text; set when the key is reported
	deleting bool
	tries    int // consecutive failures, or repairs that did not last
	at       time.Time
	due      time.Time // earliest time of the next attempt
	err      error     // nil: it succeeded
}

// maxRepairs is the number of repairs of a key that may fail to last before the next repair has to wait.
const maxRepairs = 3

// record records the outcome of an operation and reports whether it succeeded.
func (t *Table[K, V]) record(ctx context.Context, r *round, c Write[K, V], looked bool, now time.Time) bool {
	w, err := &t.work, c.Err
	r.active = true
	if err != nil && ctx.Err() != nil {
		w.lookWanted = true // interrupted by the end of Run, not failed
		return false
	}
	if err == nil {
		w.writes++
	}
	a := w.attempts[c.Key]
	if err == nil && (a == nil || a.err != nil) {
		delete(w.warned, c.Key) // log the next failure at once
	}
	switch {
	case err == nil && !looked: // a change by the caller; take has dropped the earlier attempts
		return true
	case a == nil || (a.err == nil) != (err == nil):
		a = &attempt{}
	}
	a.tries++
	a.deleting, a.at, a.due, a.err = c.Op == Remove, now, now.Add(r.backoff(a.tries)), err
	if err == nil {
		a.due = now.Add(r.backoff(a.tries - maxRepairs))
	}
	w.attempts[c.Key] = a
	delete(w.failing, c.Key)
	if err != nil {
		w.failing[c.Key] = a
		t.reportKey(r, c.Key, a)
	}
	return err == nil
}

// inBackoff reports whether a key has to wait for the end of its back-off. A key is contested if it differs although
// its last operation succeeded recently.
func (t *Table[K, V]) inBackoff(r *round, c change[K, V]) bool {
	a := t.work.attempts[c.key]
	if a == nil || !time.Now().Before(a.due) {
		return false
	}
	if a.err == nil && t.work.failing[c.key] == nil {
		t.work.failing[c.key] = a
		t.reportKey(r, c.key, a)
	}
	return true
}

// settle drops, after a full observation, the attempts of keys that have their desired value: failures at once,
// successes after a while.
func (t *Table[K, V]) settle(r *round, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	w := &t.work
	stands := func(key K) bool {
		applies, deletes := t.diffKey(w.seen, key, nil, nil)
		return len(applies)+len(deletes) == 0
	}
	for key := range w.warned {
		if stands(key) {
			delete(w.warned, key)
		}
	}
	for key, a := range w.attempts {
		if !stands(key) {
			continue
		}
		delete(w.failing, key)
		if a.err != nil || now.Sub(a.at) >= r.opts.soon() {
			delete(w.attempts, key)
		}
	}
}

// retrySooner brings forward, after a trigger, the retries of errors, whose cause may be gone. Even frequent triggers
// cause at most one attempt in ten times BackoffMin.
func (t *Table[K, V]) retrySooner(r *round) {
	w := &t.work
	for _, a := range w.failing {
		if a.err != nil {
			a.due = earlier(a.due, a.at.Add(r.opts.soon()))
		}
	}
	if w.lookTries > 0 {
		w.lookFrom = earlier(w.lookFrom, w.lookedAt.Add(r.opts.soon()))
	}
}

func (t *Table[K, V]) retryDue(now time.Time) bool {
	for _, a := range t.work.failing {
		if !now.Before(a.due) {
			return true
		}
	}
	return false
}

func (t *Table[K, V]) forget(key K) {
	delete(t.work.attempts, key)
	delete(t.work.failing, key)
}

func (t *Table[K, V]) keyError(a *attempt) KeyError {
	err := a.err
	if err == nil {
		err = fmt.Errorf("%w (%d times)", ErrContested, a.tries)
	}
	return KeyError{Target: t.name, Key: a.name, Tries: a.tries, Retry: a.due, Err: err}
}

const (
	logAgain   = time.Minute // until a lasting failure is logged for the second time; doubled each time
	logAtMost  = time.Hour   // the limit of the doubling
	logInRound = 5           // lines for one target and round; further failures are only counted
)

// A logRecord records when a failure was last logged. The zero value is a failure that was not logged yet.
type logRecord struct {
	text string
	at   time.Time
	wait time.Duration // until the next log entry
}

// due reports whether to log a failure: a new or changed failure at once, a lasting failure at growing intervals.
// A result of true counts as logged.
func (m *logRecord) due(text string, now time.Time) bool {
	switch {
	case m.at.IsZero() || m.text != text:
		m.wait = logAgain
	case now.Sub(m.at) < m.wait:
		return false
	default:
		m.wait = min(2*m.wait, logAtMost)
	}
	m.text, m.at = text, now
	return true
}

// logObserveError records a failed observation, and logs it if due.
func (t *Table[K, V]) logObserveError(r *round) {
	e := t.work.lookError
	r.Failed = append(r.Failed, e)
	if t.work.observeLog.due(e.Err.Error(), time.Now()) {
		r.logFailure("cannot look", e)
	}
}

// reportKey records a failing or contested key, and logs it if due.
func (t *Table[K, V]) reportKey(r *round, key K, a *attempt) {
	a.name = fmt.Sprint(key)
	e, text, msg := t.keyError(a), ErrContested.Error(), "cannot keep"
	r.Failed = append(r.Failed, e)
	switch {
	case a.err == nil: // the error contains the number of repairs, the text does not
	case a.deleting:
		text, msg = a.err.Error(), "cannot delete"
	default:
		text, msg = a.err.Error(), "cannot apply"
	}
	warned := t.work.warned[key]
	if warned == nil {
		warned = &logRecord{}
		t.work.warned[key] = warned
	}
	if warned.due(text, time.Now()) {
		r.logFailure(msg, e)
	}
}

// logFailure logs a failure, unless the round has already logged many failures of the target.
func (r *round) logFailure(msg string, e KeyError) {
	r.warned[e.Target]++
	if r.warned[e.Target] > logInRound {
		return
	}
	attrs := []any{"target", e.Target}
	if e.Key != "" {
		attrs = append(attrs, "key", e.Key)
	}
	attrs = append(attrs, "error", e.Err, "tries", e.Tries, "retry", time.Until(e.Retry).Round(time.Millisecond))
	var panicked *panicError
	if errors.As(e.Err, &panicked) {
		attrs = append(attrs, "stack", string(panicked.stack))
	}
	r.opts.Log.Warn(msg, attrs...)
}

// logOmitted logs the number of failures that logFailure omitted.
func (r *round) logOmitted() {
	for _, target := range slices.Sorted(maps.Keys(r.warned)) {
		if rest := r.warned[target] - logInRound; rest > 0 {
			r.opts.Log.Warn("more failures, see the status", "target", target, "keys", rest)
		}
	}
}
