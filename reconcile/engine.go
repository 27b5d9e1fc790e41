package reconcile

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/internal/wait"
)

// An Engine keeps the state behind its targets equal to the desired state while Run runs.
// Its methods are safe for concurrent use.
type Engine struct {
	opts    Options
	targets []Target      // in the order in which they are applied
	pending atomic.Bool   // changes wait for a round
	woken   chan struct{} // capacity 1; signals that changes are pending
	flushed chan struct{} // capacity 1; signals that the pending changes are complete
	turn    chan struct{} // holds a token while the stores are in use
	running atomic.Bool
	holding atomic.Bool // set by HoldDeletes

	// Only the goroutine of Run uses these.
	resyncAt     time.Time // zero means never
	lastRoundEnd time.Time // when the last round ended
	rounds       uint64
	unfinished   bool      // A slow table has work left from the last round.
	pausedSince  time.Time // Each round since then has left a backlog; zero means that the last one has not.

	mu        sync.Mutex
	last      Round
	busySince time.Time
	ended     chan struct{} // closed at the end of the running round, or of the next one
}

// New checks the options and returns an engine; it does no I/O. A table belongs to one engine only.
func New(o Options) (*Engine, error) {
	o = o.withDefaults()
	if err := o.validate(); err != nil {
		return nil, fmt.Errorf("reconcile: %w", err)
	}

	e := &Engine{
		opts: o, woken: make(chan struct{}, 1), flushed: make(chan struct{}, 1), turn: make(chan struct{}, 1),
		ended: make(chan struct{}),
	}

	for i, t := range o.Targets {
		if err := t.join(e); err != nil {
			for _, joined := range o.Targets[:i] {
				joined.leave()
			}
			return nil, fmt.Errorf("reconcile: %w", err)
		}
	}

	e.targets = slices.Clone(o.Targets)
	slices.SortStableFunc(e.targets, func(a, b Target) int {
		x, y := a.settings(), b.settings()
		return cmp.Or(cmp.Compare(x.phase, y.phase), cmp.Compare(x.depth, y.depth))
	})
	return e, nil
}

// Run reconciles until ctx ends, and then returns nil. The running operation gets the same context;
// the remaining operations wait for the next Run. Run works on the calling goroutine and does not start others.
// It may be called again after it has returned, but not concurrently.
func (e *Engine) Run(ctx context.Context) error {
	if !e.running.CompareAndSwap(false, true) {
		return errors.New("reconcile: the engine is running already")
	}
	defer e.running.Store(false)

	for resync := true; ctx.Err() == nil; resync = e.wait(ctx) {
		e.round(ctx, resync)
	}
	return nil
}

// wait blocks until the next round is due, and reports whether it is a resync.
func (e *Engine) wait(ctx context.Context) (resync bool) {
	if !e.unfinished {
		e.awaitWork(ctx)
	}
	return !e.resyncAt.IsZero() && !time.Now().Before(e.resyncAt)
}

func (e *Engine) awaitWork(ctx context.Context) {
	var timer <-chan time.Time
	if due := e.due(); !due.IsZero() {
		timer = time.After(time.Until(due))
	}

	select {
	case <-ctx.Done():
	case <-timer:
	case <-e.woken:
		e.coalesceChanges(ctx)
	}
}

// coalesceChanges waits briefly for more changes, so that they share a round.
func (e *Engine) coalesceChanges(ctx context.Context) {
	flushed := e.flushed
	if time.Since(e.lastRoundEnd) < e.opts.Coalesce {
		flushed = nil // a burst of changes is under way, so ignore Flush
	}

	select {
	case <-ctx.Done():
	case <-flushed:
	case <-time.After(e.opts.Coalesce):
	}
}

// due returns when the next round must run if nothing wakes the engine, or zero for never.
func (e *Engine) due() time.Time {
	first := e.resyncAt
	for _, t := range e.targets {
		first = earlier(first, t.due(e.opts.HoldFor))
	}
	return first
}

// round makes one pass over the targets and publishes it, unless it had no effect or was interrupted.
func (e *Engine) round(ctx context.Context, resync bool) {
	if e.lock(ctx) != nil {
		return
	}

	drain(e.woken) // the pass includes all earlier changes
	drain(e.flushed)
	e.pending.Store(false)

	e.mu.Lock()
	e.busySince = time.Now()
	e.mu.Unlock()

	r := e.runTargets(ctx, resync)
	e.unlock()
	if r.active && ctx.Err() == nil {
		e.publishRound(r)
	}

	e.lastRoundEnd = time.Now()
	e.mu.Lock()
	defer e.mu.Unlock()
	e.busySince = time.Time{}
	close(e.ended)
	e.ended = make(chan struct{})
}

// runTargets applies changes in ascending phase, and then deletes in descending phase.
func (e *Engine) runTargets(ctx context.Context, resync bool) *round {
	r := newRound(e.opts, resync)
	r.overdue = !e.pausedSince.IsZero() && time.Since(e.pausedSince) > maxTakingTurns
	for _, t := range e.targets {
		if ctx.Err() != nil {
			return r
		}
		t.runApplies(ctx, r)
	}

	if e.holding.Load() {
		r.blockDeletes(math.MaxInt)
	}
	for _, t := range slices.Backward(e.targets) {
		t.runDeletes(ctx, r)
	}

	// A table that has just finished its backlog has yet to take the changes and triggers that came meanwhile.
	wasPaused := !e.pausedSince.IsZero()
	e.unfinished = r.paused || wasPaused || r.deletingPhase != nil
	if r.paused {
		e.pausedSince = earlier(e.pausedSince, r.Started)
	} else {
		e.pausedSince = time.Time{}
	}

	if resync && e.opts.Resync > 0 {
		jitter := 0.9 + rand.Float64()/5 // ±10 %
		e.resyncAt = time.Now().Add(time.Duration(float64(e.opts.Resync) * jitter))
	}
	return r
}

// publishRound passes a finished round to Status, the log and OnRound.
func (e *Engine) publishRound(r *round) {
	e.rounds++
	r.logOmitted()
	r.Number = e.rounds
	r.Took = time.Since(r.Started)
	r.Full = r.Looks == len(e.targets)

	e.mu.Lock()
	e.last = r.Round
	e.mu.Unlock()

	e.opts.Log.Debug("round", "number", r.Number, "took", r.Took, "looks", r.Looks, "applied", r.Applied,
		"deleted", r.Deleted, "held", r.Held, "failed", len(r.Failed))
	if e.opts.OnRound != nil {
		e.opts.OnRound(r.Round)
	}
}

// Trigger requests a full observation of the targets soon; without arguments, of all targets.
// Call it when the outside state may have changed; calls are cheap and coalesce. It also brings forward the retries of
// keys after an error, to ten times BackoffMin after their last attempt. [Engine.Wait] waits for the observation.
func (e *Engine) Trigger(targets ...Target) {
	if len(targets) == 0 {
		targets = e.targets
	}
	for _, t := range targets {
		t.trigger()
	}
}

// HoldDeletes holds all deletes back until it is called with false. Use it while the desired state may be out of date.
// Creates and changes continue.
func (e *Engine) HoldDeletes(hold bool) {
	if e.holding.Swap(hold) && !hold {
		e.wake()
	}
}

// Flush marks the changes so far as complete, so that their round starts without the delay of [Options].Coalesce.
// It does not wait for the round. Changes that begin within Coalesce after a round keep the delay, so a series of
// changes still shares its rounds.
func (e *Engine) Flush() {
	if e.pending.Load() {
		wait.Notify(e.flushed)
	}
}

// wake starts a round soon.
func (e *Engine) wake() {
	e.pending.Store(true)
	wait.Notify(e.woken)
}

func drain(c <-chan struct{}) {
	select {
	case <-c:
	default:
	}
}

// lock waits for exclusive use of the stores.
func (e *Engine) lock(ctx context.Context) error {
	select {
	case e.turn <- struct{}{}:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (e *Engine) unlock() { <-e.turn }

// Options configure an [Engine]. Only Targets is required; the zero value of everything else is its default.
type Options struct {
	Targets []Target // the names must differ

	Resync   time.Duration // between full observations without a trigger, jittered by ±10 %; default 1 min, negative: none
	Coalesce time.Duration // time to collect changes before a round, see [Engine.Flush]; default 5 ms, negative: 0
	Timeout  time.Duration // of one call of a store; default 10 s

	BackoffMin time.Duration // before the first retry of a failed key or observation; default 100 ms
	BackoffMax time.Duration // the limit of its doubling; default 30 s, after a partial observation no more than 1 s

	MaxDeleteShare float64       // of a target's observed keys that may be deleted in one round; default 0.5, 1: any share
	DeleteFloor    int           // number of deletes that are always allowed; default 10, negative: 0
	HoldFor        time.Duration // from holding deletes back to the second observation that may release them; default 10 s

	// Log gets a warning for each failing key: at the first failure, when the error changes, and at intervals that grow
	// from a minute to an hour. Nil discards.
	Log     *slog.Logger
	OnRound func(Round) // called after each round, on the goroutine of Run; may call the engine, must not block
}

func (o Options) withDefaults() Options {
	o.Resync = cmp.Or(o.Resync, time.Minute)
	o.Coalesce = max(cmp.Or(o.Coalesce, 5*time.Millisecond), 0)
	o.Timeout = cmp.Or(o.Timeout, 10*time.Second)
	o.BackoffMin = cmp.Or(o.BackoffMin, 100*time.Millisecond)
	o.BackoffMax = cmp.Or(o.BackoffMax, 30*time.Second)
	o.MaxDeleteShare = cmp.Or(o.MaxDeleteShare, 0.5)
	o.DeleteFloor = cmp.Or(o.DeleteFloor, 10)
	o.HoldFor = cmp.Or(o.HoldFor, 10*time.Second)
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	return o
}

func (o Options) validate() error {
	switch {
	case len(o.Targets) == 0:
		return fmt.Errorf("targets: none given; an engine needs at least one")
	case o.MaxDeleteShare < 0 || o.MaxDeleteShare > 1:
		return fmt.Errorf("max delete share %v: not between 0 and 1; use 1 to allow any share", o.MaxDeleteShare)
	case o.BackoffMin < 0 || o.BackoffMax < o.BackoffMin:
		return fmt.Errorf("back-off from %v to %v: must be positive and ascending", o.BackoffMin, o.BackoffMax)
	case o.Timeout < 0 || o.HoldFor < 0:
		return fmt.Errorf("timeout %v, hold for %v: must not be negative", o.Timeout, o.HoldFor)
	}
	return checkTargets(o.Targets)
}

var errNilTarget = errors.New("targets: one is nil; remove it")

// checkTargets refuses incomplete targets, equal names, and targets that wait for a missing or later target.
func checkTargets(targets []Target) error {
	names := map[string]bool{}
	for _, t := range targets {
		if t == nil {
			return errNilTarget
		}
		if err := t.check(); err != nil {
			return err
		}

		if names[t.Name()] {
			return fmt.Errorf("target %q: the name is taken; use a unique name for each target", t.Name())
		}
		names[t.Name()] = true

		for _, a := range t.settings().after {
			switch {
			case !slices.Contains(targets, a):
				return fmt.Errorf("target %q: waits for %q, which is not among the targets; add it", t.Name(), a.Name())
			case a.settings().phase > t.settings().phase:
				return fmt.Errorf("target %q: phase %d, but waits for %q of phase %d; use at least that phase",
					t.Name(), t.settings().phase, a.Name(), a.settings().phase)
			}
		}
	}
	return nil
}

// settleTime is the shortest interval to which triggers can cut a failing key's back-off. It is also how long a repair
// must last before it is forgotten.
func (o Options) settleTime() time.Duration { return 10 * o.BackoffMin }
