package reconcile

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

// Status is the state of an engine at one moment. It marshals to JSON.
type Status struct {
	Time    time.Time      `json:"time"`    // when the status was taken
	Running bool           `json:"running"` // Run has been called and has not returned
	Round   Round          `json:"round"`   // the last round with any effect; Number 0: none yet
	Targets []TargetStatus `json:"targets"` // in the order in which they are applied

	// BusySince is the start of the running round, which includes OnRound; zero between rounds.
	// An old time shows a store or a callback that hangs.
	BusySince time.Time `json:"busySince,omitzero"`
}

// TargetStatus is the state of one target.
type TargetStatus struct {
	Name  string `json:"name"`
	Phase int    `json:"phase"`

	Synced bool `json:"synced"` // the table has had its first Replace
	// Converged means that the table is synced and every desired key has its value. Deletes may be outstanding.
	Converged bool     `json:"converged"`
	Waiting   []string `json:"waiting,omitempty"` // targets named in After that have not converged
	Desired   int      `json:"desired"`           // number of desired keys
	Observed  int      `json:"observed"`          // keys in the remembered observation

	// Repaired counts the writes that undid drift: a key had its desired state, and a later observation differed.
	Repaired uint64 `json:"repaired,omitempty"`

	LastLook    time.Time `json:"lastLook"`    // last complete observation; zero: never
	LastSuccess time.Time `json:"lastSuccess"` // end of the last round that left the target converged; zero: never

	Failing []KeyError `json:"failing,omitempty"` // sorted by key; an error without a key concerns the observation itself
	Held    []string   `json:"held,omitempty"`    // keys whose deletion is held back, by the guard or by the order, sorted
}

// progress is a target's status, with what [Engine.Wait] needs to know besides.
type progress struct {
	TargetStatus

	deleting bool // deletes have passed the guard, and are not made yet

	// The first of each pair is the current count. The second is its value when the last observation began; for the
	// triggers, only a complete observation counts.
	triggers, triggersServed               uint64
	dependencyWrites, dependencyWritesSeen uint64
}

// Ready returns nil if the engine runs and every target has converged, else the first reason why not. Failing and held
// deletes do not count: they leave extra keys, but no key is missing.
//
// With a positive maxAge every target must also have been observed within that time, which a stuck store prevents.
// maxAge requires a resync, and should be several times its interval.
func (s Status) Ready(maxAge time.Duration) error {
	if !s.Running {
		return fmt.Errorf("the engine is not running")
	}

	for _, t := range s.Targets {
		if err := t.ready(); err != nil {
			return fmt.Errorf("target %s: %w", t.Name, err)
		}
		if age := s.Time.Sub(t.LastLook); maxAge > 0 && age > maxAge {
			return fmt.Errorf("target %s: last observed %v ago, more than %v", t.Name, age.Round(time.Millisecond), maxAge)
		}
	}
	return nil
}

func (t TargetStatus) ready() error {
	switch {
	case t.Converged:
		return nil
	case !t.Synced:
		return fmt.Errorf("no desired state yet: Replace has not been called")
	case len(t.Waiting) > 0:
		return fmt.Errorf("waits for %v", t.Waiting)
	case len(t.Failing) > 0:
		return fmt.Errorf("%d of %d keys failing: %w", len(t.Failing), t.Desired, t.Failing[0])
	}
	return fmt.Errorf("changes are outstanding")
}

// Status returns the present state; it never waits for a store.
func (e *Engine) Status() Status {
	s := Status{Time: time.Now(), Running: e.running.Load()}
	e.mu.Lock()
	s.Round, s.BusySince = e.last, e.busySince
	e.mu.Unlock()

	for _, t := range e.targets {
		s.Targets = append(s.Targets, t.progress().TargetStatus)
	}
	return s
}

func (t *Table[K, V]) progress() progress {
	t.mu.Lock()
	defer t.mu.Unlock()

	s := t.published
	s.Name, s.Phase = t.name, t.opts.Phase
	s.Synced, s.Desired = t.synced, len(t.desired)
	s.Converged = s.Converged && len(t.changed) == 0
	s.triggers, s.dependencyWrites = t.triggers, t.dependencyWrites()

	s.Waiting = slices.Clone(s.Waiting)
	s.Failing = slices.Clone(s.Failing)
	s.Held = slices.Clone(s.Held)
	return s
}

// publish makes the table's results of a round visible to Status.
func (t *Table[K, V]) publish() {
	w := &t.work
	s := TargetStatus{
		Converged: w.converged, Waiting: w.waiting, Observed: len(w.seen.vals), Repaired: w.repaired,
		LastLook: w.lastObserved, LastSuccess: w.lastSuccess,
	}

	if w.observeTries > 0 {
		s.Failing = append(s.Failing, w.observeError)
	}
	for _, a := range w.failing {
		if !a.routine {
			s.Failing = append(s.Failing, t.keyError(a))
		}
	}
	slices.SortFunc(s.Failing, func(a, b KeyError) int { return cmp.Compare(a.Key, b.Key) })

	for key := range w.held {
		s.Held = append(s.Held, fmt.Sprint(key))
	}
	if !w.queued {
		for key := range w.postponed {
			s.Held = append(s.Held, fmt.Sprint(key))
		}
	}
	slices.Sort(s.Held)

	t.mu.Lock()
	defer t.mu.Unlock()
	t.published = progress{
		TargetStatus: s, deleting: len(w.pendingDeletes)+len(w.postponed) > 0,
		triggersServed: w.triggersServed, dependencyWritesSeen: w.dependencyWritesSeen,
	}
}

// A Round is the result of one pass over the targets. A slow table spreads its writes over several rounds.
type Round struct {
	Number  uint64        `json:"number"` // from 1
	Started time.Time     `json:"started"`
	Took    time.Duration `json:"took"`    // nanoseconds in JSON
	Full    bool          `json:"full"`    // every target was observed
	Looks   int           `json:"looks"`   // number of observed targets
	Applied int           `json:"applied"` // keys created or changed
	Deleted int           `json:"deleted"` // keys deleted
	// Held counts the deletes that the guard or the phase order still held back at the end of the round.
	Held   int        `json:"held"`
	Failed []KeyError `json:"failed,omitempty"` // failures of this round

	Repaired []string `json:"repaired,omitempty"` // names of the targets in which the round undid drift
}

// A KeyError is the failure of one key, or of a whole observation when Key is empty.
type KeyError struct {
	Target string
	Key    string    // as fmt.Sprint prints it; empty: the observation of the target failed
	Tries  int       // consecutive failures
	Retry  time.Time // latest time of the next attempt
	Err    error
}

func (e KeyError) Error() string {
	if e.Key == "" {
		return fmt.Sprintf("%s: %v", e.Target, e.Err)
	}
	return fmt.Sprintf("%s: %s: %v", e.Target, e.Key, e.Err)
}

func (e KeyError) Unwrap() error { return e.Err }

// MarshalJSON writes the error as its text.
func (e KeyError) MarshalJSON() ([]byte, error) {
	return json.Marshal(struct {
		Target string    `json:"target"`
		Key    string    `json:"key,omitempty"`
		Tries  int       `json:"tries"`
		Retry  time.Time `json:"retry"`
		Error  string    `json:"error"`
	}{e.Target, e.Key, e.Tries, e.Retry, e.Err.Error()})
}

// round is the state that all targets share during one pass. The embedded Round collects the results.
type round struct {
	Round
	opts   Options
	resync bool
	// jitter scales all back-offs of this round, so keys that failed together are retried after a single observation.
	jitter        float64
	active        bool           // a desired value changed, a store was called, or deletes were held
	warned        map[string]int // failures to log, by target
	blockingPhase *int           // deletes of lower phases have to wait; nil: none

	// These concern slow tables. The next round follows at once if one has work left.
	paused        bool // A table has a backlog.
	changesLeft   bool // Because of that, changes that are new in this round are not written.
	deletingPhase *int // A table of this phase has deletes left; nil means none.
	overdue       bool // Each round has had a backlog for longer than maxTakingTurns.
}

func newRound(o Options, resync bool) *round {
	return &round{
		Round:  Round{Started: time.Now()},
		opts:   o,
		resync: resync,
		jitter: 0.5 + rand.Float64()/2,
		warned: map[string]int{},
	}
}

// backoff returns the wait after the given number of consecutive failures: BackoffMin, doubled with each failure, up to
// BackoffMax, reduced by up to a half at random; 0 without failures.
func (r *round) backoff(tries int) time.Duration {
	if tries <= 0 {
		return 0
	}

	d := r.opts.BackoffMax
	if shift := tries - 1; shift < 32 && r.opts.BackoffMin < d>>shift {
		d = r.opts.BackoffMin << shift
	}
	return time.Duration(float64(d) * r.jitter)
}
