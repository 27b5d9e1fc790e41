package reconciletest_test

import (
	"context"
	"errors"
	"maps"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

func sample() reconciletest.Sample[string, int] {
	return reconciletest.Sample[string, int]{Key: "sample", First: 1, Second: 2}
}

func TestCheckStoreAcceptsTheFake(t *testing.T) {
	f := reconciletest.NewFake(map[string]int{"other": 7})
	require.NoError(t, reconciletest.CheckStore(t.Context(), f, sample()))
	require.Equal(t, map[string]int{"other": 7}, f.Vals())
}

func TestCheckStoreRepeatsAPartialObservation(t *testing.T) {
	b, calls := broken{Fake: reconciletest.NewFake[string, int](nil)}, 0
	b.observe = func() (map[string]int, error) {
		calls++
		if calls%2 == 1 {
			return nil, reconcile.ErrPartial
		}
		return b.Vals(), nil
	}
	require.NoError(t, reconciletest.CheckStore(t.Context(), b, sample()))
}

// connected keeps the context of its first call, as a connection that is opened on demand might.
type connected struct {
	*reconciletest.Fake[string, int]
	closed func() error
}

func (c *connected) Observe(ctx context.Context) (map[string]int, error) {
	if c.closed == nil {
		c.closed = ctx.Err
	}
	return c.Vals(), c.closed()
}

func TestCheckStoreEndsTheContextOfEachCall(t *testing.T) {
	store := &connected{Fake: reconciletest.NewFake[string, int](nil)}
	require.ErrorIs(t, reconciletest.CheckStore(t.Context(), store, sample()), context.Canceled)
}

// broken is a correct store with one method replaced.
type broken struct {
	*reconciletest.Fake[string, int]
	observe func() (map[string]int, error)
	apply   func(key string, desired int, observed *int) error
	delete  func(key string, observed int) error
}

func (b broken) Observe(ctx context.Context) (map[string]int, error) {
	if b.observe != nil {
		return b.observe()
	}
	return b.Fake.Observe(ctx)
}

func (b broken) Apply(ctx context.Context, key string, desired int, observed *int) error {
	if b.apply != nil {
		return b.apply(key, desired, observed)
	}
	return b.Fake.Apply(ctx, key, desired, observed)
}

func (b broken) Delete(ctx context.Context, key string, observed int) error {
	if b.delete != nil {
		return b.delete(key, observed)
	}
	return b.Fake.Delete(ctx, key, observed)
}

func TestCheckStoreNamesTheBrokenRule(t *testing.T) {
	exists := errors.New("exists")
	for _, tc := range []struct {
		rule    string
		breakIt func(b *broken)
	}{
		{"observe/absent", func(b *broken) { b.Put("sample", 1) }},
		{"observe/returns a map of its own", func(b *broken) {
			shared := map[string]int{}
			b.observe = func() (map[string]int, error) { return shared, nil }
			b.apply = func(k string, v int, _ *int) error { shared[k] = v; return nil }
			b.delete = func(k string, _ int) error { delete(shared, k); return nil }
		}},
		{"observe/returns a map of its own", func(b *broken) {
			reused := map[string]int{}
			b.observe = func() (map[string]int, error) {
				clear(reused)
				maps.Copy(reused, b.Vals())
				return reused, nil
			}
		}},
		{"delete/needs no observation after Apply", func(b *broken) {
			var handles map[string]int
			b.observe = func() (map[string]int, error) { handles = b.Vals(); return b.Vals(), nil }
			b.delete = func(k string, _ int) error {
				if _, known := handles[k]; known {
					b.Remove(k)
				}
				return nil
			}
		}},
		{"other keys/stay", func(b *broken) {
			b.Put("other", 7)
			b.delete = func(k string, _ int) error { b.Remove(k); b.Remove("other"); return nil }
		}},
		{"apply/creates", func(b *broken) { b.apply = func(string, int, *int) error { return nil } }},
		{"apply/changes", func(b *broken) {
			b.apply = func(k string, v int, observed *int) error {
				if observed == nil {
					b.Put(k, v)
				}
				return nil
			}
		}},
		{"apply/changes an unobserved value", func(b *broken) {
			b.apply = func(k string, v int, observed *int) error {
				if _, there := b.Vals()[k]; there && observed == nil {
					return exists
				}
				b.Put(k, v)
				return nil
			}
		}},
		{"apply/creates again in spite of a stale observation", func(b *broken) {
			b.apply = func(k string, v int, observed *int) error {
				if _, there := b.Vals()[k]; !there && observed != nil {
					return errors.New("no such key")
				}
				b.Put(k, v)
				return nil
			}
		}},
		{"delete/absent is nil", func(b *broken) {
			b.delete = func(k string, _ int) error {
				if _, there := b.Vals()[k]; !there {
					return errors.New("no such key")
				}
				b.Remove(k)
				return nil
			}
		}},
		{"delete/removes", func(b *broken) { b.delete = func(string, int) error { return nil } }},
		{"delete/removes a value that changed meanwhile", func(b *broken) {
			b.delete = func(k string, observed int) error {
				if b.Vals()[k] == observed {
					b.Remove(k)
				}
				return nil
			}
		}},
	} {
		t.Run(tc.rule, func(t *testing.T) {
			b := broken{Fake: reconciletest.NewFake[string, int](nil)}
			tc.breakIt(&b)
			var s reconcile.Store[string, int] = b
			require.ErrorContains(t, reconciletest.CheckStore(t.Context(), s, sample()), tc.rule+": ")
		})
	}
}
