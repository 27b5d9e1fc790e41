package reconcile

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"time"
)

var (
	// ErrPartial marks an observation that may be incomplete, such as an interrupted dump.
	ErrPartial = errors.New("observation is partial")

	// ErrContested is the error of a key that was applied without an error, but differs again in the next observations:
	// another party changes it back, or the store reports it in another form than it was given.
	ErrContested = errors.New("keeps changing after it is applied")
)

// A Store is the external state of one kind of object. It reads the whole state and changes single keys.
//
// The engine calls the methods of one store one at a time, never concurrently, and gives each call a context that ends
// after [Options].Timeout or with Run. A panic counts as an error of the call.
type Store[K comparable, V any] interface {
	// Observe returns exactly the present keys that the table manages: the engine deletes each returned key that the table
	// does not want. The engine keeps the map; Observe must not change it afterwards.
	//
	// With an error that matches [ErrPartial] the map is used for additions only, and the store is observed again soon.
	// After any other error the target is not changed until an observation, retried with back-off, succeeds.
	Observe(ctx context.Context) (map[K]V, error)

	// Apply sets key to the desired value. observed is the last observed value, nil for an absent key; it may be out of
	// date, so Apply must also change a key that it is asked to create.
	Apply(ctx context.Context, key K, desired V, observed *V) error

	// Delete removes key. It returns nil if key does not exist.
	Delete(ctx context.Context, key K, observed V) error
}

// callStore runs a method of a store within the timeout and turns a panic into an error.
func callStore(ctx context.Context, timeout time.Duration, fn func(context.Context) error) (err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	defer func() {
		if v := recover(); v != nil {
			err = &panicError{value: v, stack: debug.Stack()}
		}
	}()
	return fn(ctx)
}

type panicError struct {
	value any
	stack []byte
}

func (e *panicError) Error() string { return fmt.Sprintf("panic: %v", e.value) }

// Unwrap returns the value if it is an error.
func (e *panicError) Unwrap() error {
	err, _ := e.value.(error)
	return err
}

// A view is a remembered observation, updated with the engine's own changes.
type view[K comparable, V any] struct {
	vals    map[K]V
	known   bool // false: the last observation failed, and vals is invalid
	partial bool // vals may lack keys, and its values may be outdated
	synced  bool // the desired state was complete when the observation began
}

// partialRetry is the longest wait after a partial observation, unless observing takes longer: until a complete
// observation, keys are neither changed nor deleted.
const partialRetry = time.Second

// refresh observes the store and reports whether the result can be compared.
func (t *Table[K, V]) refresh(ctx context.Context, r *round) bool {
	w := &t.work
	started := time.Now()
	dependencyWrites := t.dependencyWrites()
	seen, err := t.observe(ctx, r.opts.Timeout)
	now := time.Now()
	if err != nil && ctx.Err() != nil {
		return false
	}

	seen.synced = w.synced
	w.seen = seen
	w.lastTried = now
	w.dependencyWritesSeen = dependencyWrites
	r.Looks++
	r.active = true

	if err != nil {
		w.observeTries++
		wait := r.backoff(w.observeTries)
		if seen.partial {
			wait = max(min(wait, partialRetry), now.Sub(started))
		}
		w.nextObserve = now.Add(wait)
		w.observeError = KeyError{Target: t.name, Tries: w.observeTries, Retry: w.nextObserve, Err: err}
		t.logObserveError(r)
		return seen.known
	}

	// Pause for as long as the observation took, so that observing never takes more than half of the time.
	w.nextObserve = now.Add(now.Sub(started))
	w.lastObserved, w.triggersServed = now, w.triggersTaken
	w.needsObserve = false
	w.observeTries = 0
	w.observeLog = logRecord{}

	t.forgetAbsent(seen.vals)
	t.pruneAttempts(r, now)
	return true
}

func (t *Table[K, V]) observe(ctx context.Context, timeout time.Duration) (view[K, V], error) {
	var vals map[K]V
	err := callStore(ctx, timeout, func(ctx context.Context) (err error) {
		vals, err = t.store.Observe(ctx)
		return err
	})
	if vals == nil {
		vals = map[K]V{}
	}

	partial := errors.Is(err, ErrPartial)
	return view[K, V]{vals: vals, known: err == nil || partial, partial: partial}, err
}
