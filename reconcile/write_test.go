package reconcile_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

func TestBatchesIsolateAFailingKeyAndHeldDeletesWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store, sizes := reconciletest.NewFake(map[int]int{-1: 0}), make(chan int, 100)
		batch := func(ctx context.Context, writes []reconcile.Write[int, int]) error {
			sizes <- len(writes)
			for i, w := range writes {
				if w.Op == reconcile.Remove {
					writes[i].Err = store.Delete(ctx, w.Key, *w.Observed)
				} else {
					writes[i].Err = store.Apply(ctx, w.Key, w.Desired, w.Observed)
				}
			}
			return nil
		}
		table := reconcile.NewTable("numbers", store, reconcile.TableOptions[int, int]{Batch: batch})
		engine, err := reconcile.New(reconcile.Options{Targets: []reconcile.Target{table}})
		require.NoError(t, err)
		want := map[int]int{}
		for i := range 1030 {
			want[i] = i
		}
		table.Replace(want)
		store.Fail(7, errors.New("refused"))
		engine.HoldDeletes(true)
		go func() { _ = engine.Run(t.Context()) }()
		time.Sleep(time.Second)
		require.Equal(t, []int{1024, 6, 1}, []int{<-sizes, <-sizes, <-sizes})
		status := engine.Status().Targets[0]
		require.Len(t, status.Failing, 1)
		require.EqualError(t, status.Failing[0], "numbers: 7: refused")
		require.Equal(t, []string{"-1"}, status.Held)

		store.Fail(7, nil)
		engine.HoldDeletes(false)
		require.NoError(t, engine.Wait(t.Context()))
		require.Equal(t, want, store.Vals())
	})
}

func TestWaitIncludesTheDeletesOfARound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, tbl := one(vals{"a": 1, "b": 2})
		r := start(t, reconcile.Options{}, tbl)
		f.Before(func(_ context.Context, c call) error {
			if c == remove("b") {
				time.Sleep(2 * time.Second)
			}
			return nil
		})
		tbl.Replace(vals{"a": 1})
		pass(time.Second)
		require.NoError(t, r.Status().Ready(0), "no key is missing")
		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, vals{"a": 1}, f.Vals())
	})
}

func TestInterruptedRoundDoesNotConverge(t *testing.T) {
	for _, desired := range []vals{{"a": 1}, {"a": 1, "b": 2}} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			f := reconciletest.NewFake[string, int](nil)
			f.Before(func(ctx context.Context, c call) error {
				if c == apply("a") {
					cancel()
				}
				return ctx.Err()
			})
			tbl := reconcile.NewTable("one", f, opts{})
			tbl.Replace(desired)
			e, err := reconcile.New(reconcile.Options{Targets: []reconcile.Target{tbl}})
			require.NoError(t, err)
			require.NoError(t, e.Run(ctx))
			require.False(t, e.Status().Targets[0].Converged)

			go func() { _ = e.Run(t.Context()) }()
			require.NoError(t, e.Wait(t.Context()))
			require.Equal(t, desired, f.Vals())
		})
	}
}
