package reconcile_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

// observeSlowly makes each observation of a store take a second. The engine then pauses as long before the next one.
func observeSlowly(f *fake) {
	f.Before(func(_ context.Context, c call) error {
		if c == observe() {
			time.Sleep(time.Second)
		}
		return nil
	})
}

func TestWaitIncludesEarlierTriggers(t *testing.T) {
	for name, delay := range map[string]time.Duration{
		"while the engine pauses after an observation": 1500 * time.Millisecond,
		"while the engine is idle":                     5 * time.Second,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, tbl := one(vals{"a": 1})
				observeSlowly(f)
				r := start(t, reconcile.Options{}, tbl)
				pass(delay)

				f.Remove("a")
				f.Put("stray", 1)
				r.Trigger()
				require.NoError(t, r.Wait(t.Context()))
				require.Equal(t, vals{"a": 1}, f.Vals())
			})
		})
	}
}

// staleStore reads its values when an observation begins, and returns them a second later.
type staleStore struct{ *fake }

func (s staleStore) Observe(ctx context.Context) (vals, error) {
	defer time.Sleep(time.Second)
	return s.fake.Observe(ctx)
}

func TestWaitIgnoresAnObservationThatBeganBeforeTheTrigger(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := reconciletest.NewFake(vals{"a": 1})
		tbl := reconcile.NewTable("one", staleStore{f}, opts{})
		tbl.Replace(vals{"a": 1})
		r := start(t, reconcile.Options{}, tbl)
		pass(5 * time.Second)
		r.Trigger()
		pass(500 * time.Millisecond)

		f.Remove("a")
		r.Trigger()
		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, vals{"a": 1}, f.Vals())
	})
}

func TestLaterTriggersDoNotStarveWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, tbl := one(vals{"a": 1})
		r := start(t, reconcile.Options{}, tbl)
		f.Before(func(context.Context, call) error {
			r.Trigger()
			time.Sleep(time.Second)
			return nil
		})

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		r.Trigger()
		require.NoError(t, r.Wait(ctx))
	})
}

func TestWaitNamesTheTargetThatIsNotObservedYet(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, tbl := one(vals{"a": 1})
		r := start(t, reconcile.Options{}, tbl)
		observeSlowly(f)

		ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
		defer cancel()
		r.Trigger()
		err := r.Wait(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorContains(t, err, "target one: ")
		require.NoError(t, r.Status().Ready(0), "a trigger doesn't affect readiness")
	})
}

// Recreating a device deletes its routes, so their last observation no longer counts.
func TestWaitIncludesTheObservationAfterADependencyHasChanged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		deviceStore, device := one(vals{"device": 1})
		routeStore := reconciletest.NewFake(vals{"route": 1})
		routes := reconcile.NewTable("routes", routeStore, opts{After: []reconcile.Target{device}})
		routes.Replace(vals{"route": 1})
		observeSlowly(routeStore)
		r := start(t, reconcile.Options{}, device, routes)
		pass(1500 * time.Millisecond)

		deviceStore.Before(func(context.Context, call) error {
			routeStore.Remove("route")
			return nil
		})
		device.Set("device", 2)
		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, vals{"route": 1}, routeStore.Vals())
	})
}
