// Package batch adapts functions that write many keys at once to a [reconcile.Store].
package batch

import (
	"context"
	"errors"
	"maps"

	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/reconcile"
)

// A Store is a [reconcile.Store] that writes many keys at once.
type Store[K comparable, V any] struct {
	Read  func(context.Context) (map[K]V, error)
	Write func(context.Context, []reconcile.Write[K, V]) error
}

// Failing returns a store that answers each call with err.
func Failing[K comparable, V any](err error) Store[K, V] {
	return Store[K, V]{
		Read:  func(context.Context) (map[K]V, error) { return nil, err },
		Write: func(context.Context, []reconcile.Write[K, V]) error { return err },
	}
}

// Each returns a function that writes a batch key by key, over one connection.
func Each[C any, K comparable, V any](connect func() (C, error),
	write func(context.Context, C, reconcile.Write[K, V]) error,
) func(context.Context, []reconcile.Write[K, V]) error {
	return func(ctx context.Context, writes []reconcile.Write[K, V]) error {
		conn, err := connect()
		for i := 0; err == nil && i < len(writes); i++ {
			writes[i].Err = write(ctx, conn, writes[i])
		}
		return err
	}
}

// Table returns a table that writes to s in batches. As a method, it would be compiled again in every package that can
// reach a Store; see package opaque.
func Table[K comparable, V any](name string, s Store[K, V], o reconcile.TableOptions[K, V]) *reconcile.Table[K, V] {
	o.Batch = s.Write
	return reconcile.NewTable(name, s, o)
}

// Without returns a store that hides the entries that foreign matches, so that the engine never deletes them.
func (s Store[K, V]) Without(foreign func(K, V) bool) Store[K, V] {
	return Store[K, V]{Write: s.Write, Read: func(ctx context.Context) (map[K]V, error) {
		seen, err := s.Read(ctx)
		maps.DeleteFunc(seen, foreign)
		return seen, err
	}}
}

// Observe implements [reconcile.Store].
func (s Store[K, V]) Observe(ctx context.Context) (map[K]V, error) { return s.Read(ctx) }

// Apply implements [reconcile.Store].
func (s Store[K, V]) Apply(ctx context.Context, key K, want V, have *V) error {
	return s.writeAll(ctx, reconcile.Write[K, V]{Op: reconcile.Modify, Key: key, Desired: want, Observed: have})
}

// Delete implements [reconcile.Store].
func (s Store[K, V]) Delete(ctx context.Context, key K, have V) error {
	return s.writeAll(ctx, reconcile.Write[K, V]{Op: reconcile.Remove, Key: key, Observed: &have})
}

// Clear removes all keys that the store has.
func (s Store[K, V]) Clear(ctx context.Context) error {
	seen, err := s.Read(ctx)
	if err != nil || len(seen) == 0 {
		return err
	}

	var writes []reconcile.Write[K, V]
	for key, have := range seen {
		writes = append(writes, reconcile.Write[K, V]{Op: reconcile.Remove, Key: key, Observed: &have})
	}
	return s.writeAll(ctx, writes...)
}

// writeAll writes a batch and joins its errors.
func (s Store[K, V]) writeAll(ctx context.Context, writes ...reconcile.Write[K, V]) error {
	errs := []error{s.Write(ctx, writes)}
	for _, w := range writes {
		errs = append(errs, w.Err)
	}
	return errors.Join(errs...)
}

// Amend copies some keys of a desired state to its table, and removes those that the state lacks.
func Amend[K comparable, V any](table opaque.Table[K, V], want map[K]V, keys []K) {
	changed := make(map[K]V, len(keys))
	for _, key := range keys {
		if v, ok := want[key]; ok {
			changed[key] = v
		}
	}
	table.Amend(changed, keys)
}
