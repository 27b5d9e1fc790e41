package reconciletest

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/cnikit/cnikit/reconcile"
)

// A Fake is a [reconcile.Store] in memory. It keeps real state, which tests may change without the engine (Put,
// Remove), and fails on demand (Fail, Hide, Before). All methods are safe for concurrent use; overlapping calls by the
// engine, which the contract forbids, panic.
type Fake[K comparable, V any] struct {
	busy atomic.Bool

	mu     sync.Mutex
	before func(ctx context.Context, c Call[K]) error
	vals   map[K]V
	fails  map[K]error
	hidden map[K]bool
	calls  []Call[K]
}

var _ reconcile.Store[string, string] = (*Fake[string, string])(nil)

// A Call is one call of a store's method.
type Call[K comparable] struct {
	Op  string // "observe", "apply" or "delete"
	Key K      // zero for observe
}

// NewFake returns a store that holds a copy of vals.
func NewFake[K comparable, V any](vals map[K]V) *Fake[K, V] {
	f := &Fake[K, V]{vals: map[K]V{}, fails: map[K]error{}, hidden: map[K]bool{}}
	maps.Copy(f.vals, vals)
	return f
}

// Observe implements [reconcile.Store].
func (f *Fake[K, V]) Observe(ctx context.Context) (seen map[K]V, _ error) {
	var partial error
	err := f.call(ctx, Call[K]{Op: "observe"}, func() {
		seen = maps.Clone(f.vals)
		maps.DeleteFunc(seen, func(k K, _ V) bool { return f.hidden[k] })
		if len(f.hidden) > 0 {
			partial = fmt.Errorf("observe: %w", reconcile.ErrPartial)
		}
	})
	return seen, cmp.Or(err, partial)
}

// Apply implements [reconcile.Store].
func (f *Fake[K, V]) Apply(ctx context.Context, key K, desired V, _ *V) error {
	return f.call(ctx, Call[K]{Op: "apply", Key: key}, func() { f.vals[key] = desired })
}

// Delete implements [reconcile.Store].
func (f *Fake[K, V]) Delete(ctx context.Context, key K, _ V) error {
	return f.call(ctx, Call[K]{Op: "delete", Key: key}, func() { delete(f.vals, key) })
}

// call records a call and, unless it has to fail, runs do with f.mu held.
func (f *Fake[K, V]) call(ctx context.Context, c Call[K], do func()) error {
	if f.busy.Swap(true) {
		panic("reconciletest: calls of one store overlap")
	}
	defer f.busy.Store(false)

	f.mu.Lock()
	f.calls = append(f.calls, c)
	before := f.before
	f.mu.Unlock()

	// Call it without the lock, because it may block or use the fake.
	if before != nil {
		if err := before(ctx, c); err != nil {
			return err
		}
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.fails[c.Key]; err != nil && c.Op != "observe" {
		return err
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	do()
	return nil
}

// Put sets key to v, as another party would.
func (f *Fake[K, V]) Put(key K, v V) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.vals[key] = v
}

// Remove removes key, as another party would.
func (f *Fake[K, V]) Remove(key K) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.vals, key)
}

// Fail makes Apply and Delete of key fail with err; nil ends the failures.
func (f *Fake[K, V]) Fail(key K, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.fails[key] = err
}

// Before makes fn run at the start of each call by the engine; nil removes fn. fn may return an error for the call,
// block or panic, and may use the fake.
func (f *Fake[K, V]) Before(fn func(ctx context.Context, c Call[K]) error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.before = fn
}

// Hide makes observations omit the keys and return [reconcile.ErrPartial]; call it without keys to end this.
func (f *Fake[K, V]) Hide(keys ...K) {
	f.mu.Lock()
	defer f.mu.Unlock()
	clear(f.hidden)
	for _, k := range keys {
		f.hidden[k] = true
	}
}

// Vals returns a copy of the content.
func (f *Fake[K, V]) Vals() map[K]V {
	f.mu.Lock()
	defer f.mu.Unlock()
	return maps.Clone(f.vals)
}

// Calls returns the calls since the previous call of Calls, in order.
func (f *Fake[K, V]) Calls() []Call[K] {
	f.mu.Lock()
	defer f.mu.Unlock()
	calls := f.calls
	f.calls = nil
	return calls
}

// String prints the content, one "key: value" per line, sorted.
func (f *Fake[K, V]) String() string {
	var lines []string
	for k, v := range f.Vals() {
		lines = append(lines, fmt.Sprintf("%v: %v\n", k, v))
	}
	slices.Sort(lines)
	return strings.Join(lines, "")
}
