package reconcile

import (
	"cmp"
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
	routine  bool      // it is a [correction] that gives no reason to worry, so its back-off is not reported
}

// maxRepairs is how often a key's repair may be undone before further repairs back off.
const maxRepairs = 3

// recordOutcome updates a key's attempt after a write, and reports whether the write succeeded.
func (t *Table[K, V]) recordOutcome(ctx context.Context, r *round, c change[K, V], err error, now time.Time) bool {
	w := &t.work
	r.active = true
	if err != nil && ctx.Err() != nil {
		w.needsObserve = true // interrupted by the end of Run, not failed
		return false
	}
	switch {
	case err != nil:
	case c.op == Remove:
		w.uncountedDeletes++
	default:
		w.writes.Add(1)
	}

	if err == nil && c.isExpected {
		t.recordCorrection(r, c, now)
		return true
	}

	a := w.attempts[c.key]
	lastSucceeded := a != nil && a.err == nil
	if err == nil && !lastSucceeded {
		delete(w.warned, c.key) // log the next failure at once
	}

	switch {
	case err == nil && !c.isRepair: // the caller changed the key, and takeChanges has dropped its earlier attempts
		return true
	case a == nil || lastSucceeded != (err == nil): // failures and repairs are counted separately
		a = &attempt{}
	}

	a.tries++
	a.deleting = c.op == Remove
	a.err = err
	a.at = now
	a.due = now.Add(r.backoff(a.tries))
	if err == nil {
		a.due = now.Add(r.backoff(a.tries - maxRepairs))
	}

	w.attempts[c.key] = a
	delete(w.failing, c.key)
	if err != nil {
		w.failing[c.key] = a
		t.reportKey(r, c.key, a)
	}
	return err == nil
}

// inBackoff reports whether a key has to wait for the end of its back-off. A key is contested if it differs although
// its last operation succeeded recently.
func (t *Table[K, V]) inBackoff(r *round, c change[K, V]) bool {
	a := t.lastAttempt(c)
	if a == nil || !time.Now().Before(a.due) {
		return false
	}

	known := t.work.failing[c.key] == a
	t.work.failing[c.key] = a
	if !known && !a.routine {
		t.reportKey(r, c.key, a)
	}
	return true
}

// lastAttempt returns the attempt whose back-off applies to a change, or nil. A failure delays any write of its key,
// but repairs and corrections do not delay each other.
func (t *Table[K, V]) lastAttempt(c change[K, V]) *attempt {
	a := t.work.attempts[c.key]
	failed := a != nil && a.err != nil
	if failed || !c.isExpected {
		return a
	}

	if last := t.work.corrections[c.key]; last != nil {
		return &last.attempt
	}
	return nil
}

// pruneAttempts runs after a full observation, and forgets the attempts that have had their effect. It drops a failure
// or a correction at once, and a repair once it has lasted for a while.
func (t *Table[K, V]) pruneAttempts(r *round, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()

	w := &t.work
	inSync := func(key K) bool {
		applies, deletes := t.diffKey(w.seen, key, nil, nil)
		return len(applies)+len(deletes) == 0
	}

	for key := range w.warned {
		if inSync(key) {
			delete(w.warned, key)
		}
	}

	for key := range w.failing {
		if inSync(key) {
			delete(w.failing, key)
		}
	}

	for key := range w.corrections {
		if inSync(key) {
			delete(w.corrections, key)
		}
	}

	for key, a := range w.attempts {
		resolved := a.err != nil && inSync(key)
		settled := a.err == nil && now.Sub(a.at) >= r.opts.settleTime()
		if resolved || (settled && t.hasNoDrift(key)) {
			delete(w.attempts, key)
		}
	}
}

// hasNoDrift reports whether the last observation of a key has at most an expected difference. The caller holds t.mu.
func (t *Table[K, V]) hasNoDrift(key K) bool {
	applies, deletes := t.diffKey(t.work.seen, key, nil, nil)
	return len(deletes) == 0 && (len(applies) == 0 || t.isExpected(applies[0]))
}

// retrySooner shortens the back-off of failures after a trigger, because their cause may be gone. However frequent
// the triggers are, it keeps ten times BackoffMin between attempts.
func (t *Table[K, V]) retrySooner(r *round) {
	w := &t.work
	for _, a := range w.failing {
		if a.err != nil {
			a.due = earlier(a.due, a.at.Add(r.opts.settleTime()))
		}
	}

	if w.observeTries > 0 {
		w.nextObserve = earlier(w.nextObserve, w.lastTried.Add(r.opts.settleTime()))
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

func (t *Table[K, V]) forgetAttempt(key K) {
	delete(t.work.attempts, key)
	delete(t.work.corrections, key)
	delete(t.work.failing, key)
}

func (t *Table[K, V]) keyError(a *attempt) KeyError {
	return KeyError{Target: t.name, Key: a.name, Tries: a.tries, Retry: a.due, Err: cmp.Or(a.err, ErrContested)}
}

const (
	minLogInterval  = time.Minute // until a lasting failure is logged for the second time; doubled each time
	maxLogInterval  = time.Hour   // the limit of the doubling
	maxLogsPerRound = 5           // lines for one target and round; further failures are only counted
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
		m.wait = minLogInterval
	case now.Sub(m.at) < m.wait:
		return false
	default:
		m.wait = min(2*m.wait, maxLogInterval)
	}

	m.text, m.at = text, now
	return true
}

// logObserveError records a failed observation, and logs it if due.
func (t *Table[K, V]) logObserveError(r *round) {
	e := t.work.observeError
	r.Failed = append(r.Failed, e)
	if t.work.observeLog.due(e.Err.Error(), time.Now()) {
		r.logFailure("cannot read the current state", e)
	}
}

// reportKey records a failing or contested key, and logs it if due.
func (t *Table[K, V]) reportKey(r *round, key K, a *attempt) {
	a.name = fmt.Sprint(key)
	e := t.keyError(a)
	r.Failed = append(r.Failed, e)

	msg := "cannot apply"
	switch {
	case a.err == nil:
		msg = "applied state keeps changing"
	case a.deleting:
		msg = "cannot delete"
	}

	warned := t.work.warned[key]
	if warned == nil {
		warned = &logRecord{}
		t.work.warned[key] = warned
	}
	if warned.due(e.Err.Error(), time.Now()) {
		r.logFailure(msg, e)
	}
}

// logFailure logs a failure, unless the round has already logged many failures of the target.
func (r *round) logFailure(msg string, e KeyError) {
	r.warned[e.Target]++
	if r.warned[e.Target] > maxLogsPerRound {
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
		if rest := r.warned[target] - maxLogsPerRound; rest > 0 {
			r.opts.Log.Warn("more failures, see the status", "target", target, "keys", rest)
		}
	}
}
