package reconcile_test

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

// These are the values of a workplace's key. Any value above the wanted one is an expected difference.
const flushed, wanted, leftover = 0, 1, 2

// A workplace is a running engine whose table has expected differences.
type workplace struct {
	*rig
	*fake
	log   journal
	table *table

	// onLook changes the key just before each observation, while it is set.
	onLook atomic.Pointer[func() int]
}

func newWorkplace(t *testing.T) *workplace {
	w := &workplace{fake: reconciletest.NewFake(vals{"a": wanted})}
	w.Before(func(_ context.Context, c call) error {
		if next := w.onLook.Load(); next != nil && c == observe() {
			w.Put("a", (*next)())
		}
		return nil
	})

	w.table = reconcile.NewTable("one", w.fake, opts{
		Expected: func(desired, observed int) bool { return observed > desired },
	})
	w.table.Replace(vals{"a": wanted})
	w.rig = start(t, reconcile.Options{Resync: -1, Log: w.log.logger()}, w.table)
	return w
}

// change gives the key a value, and reports whether the engine undoes that at once.
func (w *workplace) change(value int) (undone bool) {
	w.Put("a", value)
	w.Trigger()
	pass(5 * time.Millisecond)
	return w.Vals()["a"] == wanted
}

// showOnEachLook makes each observation find the next value, whatever was written before. Nil ends that.
func (w *workplace) showOnEachLook(next func() int) {
	if next == nil {
		w.onLook.Store(nil)
		return
	}
	w.onLook.Store(&next)
	w.Trigger()
}

// counting returns expected differences that never repeat.
func counting() func() int {
	last := wanted
	return func() int {
		last++
		return last
	}
}

func always(value int) func() int { return func() int { return value } }

func (w *workplace) requireNoReport(t *testing.T) {
	t.Helper()
	require.Empty(t, w.log.lines())
	require.Empty(t, w.target("one").Failing)
	require.False(t, w.wasContested())
}

// wasContested reports whether a round since the last call has reported the key.
func (w *workplace) wasContested() bool {
	return slices.ContainsFunc(w.newRounds(), func(r reconcile.Round) bool {
		return len(r.Failed) > 0 && errors.Is(r.Failed[0], reconcile.ErrContested)
	})
}

func TestOrdinaryWorkIsNoFight(t *testing.T) {
	subtests(t, rules{
		{"the same difference is corrected at once, however often it returns", func(t *testing.T) {
			for _, pause := range []time.Duration{0, 250 * time.Millisecond, 2 * time.Second} {
				w := newWorkplace(t)
				for i := range 200 {
					require.True(t, w.change(leftover), "difference %d, after %v", i, pause)
					pass(pause)
				}
				w.requireNoReport(t)
				require.Zero(t, w.target("one").Repaired)
			}
		}},
		{"it does not use up the repairs that need not wait", func(t *testing.T) {
			w := newWorkplace(t)
			for range 3 {
				for range 20 {
					w.change(leftover)
				}
				require.True(t, w.change(flushed))
			}
			w.requireNoReport(t)
			require.EqualValues(t, 3, w.target("one").Repaired)
		}},
		{"it shows that a repair has lasted", func(t *testing.T) {
			w := newWorkplace(t)
			for range 20 {
				w.showOnEachLook(nil)
				require.True(t, w.change(flushed))
				w.showOnEachLook(counting())
				pass(2 * time.Second)
			}
			w.requireNoReport(t)
			require.EqualValues(t, 20, w.target("one").Repaired)
		}},
		{"most looks may come too late to see the effect of a write", func(t *testing.T) {
			w := newWorkplace(t)
			looks := 0
			w.showOnEachLook(func() int {
				looks++
				if looks%25 == 0 {
					return wanted
				}
				return leftover
			})
			for range 400 {
				w.Trigger()
				pass(250 * time.Millisecond)
			}
			w.requireNoReport(t)
		}},
		{"all looks may come too late, if they find new differences", func(t *testing.T) {
			w := newWorkplace(t)
			w.showOnEachLook(counting())
			pass(5 * time.Minute)
			w.requireNoReport(t)
			require.InDelta(t, 15, len(writes(w.Calls()))/300, 5, "writes in a second")

			w.showOnEachLook(nil)
			pass(100 * time.Millisecond)
			require.Equal(t, vals{"a": wanted}, w.Vals())
			require.NoError(t, w.Status().Ready(0))
		}},
		{"a failed correction is reported until it succeeds", func(t *testing.T) {
			w := newWorkplace(t)
			w.Fail("a", errBad)
			w.change(leftover)
			pass(time.Minute)
			require.Less(t, len(writes(w.Calls())), 15)
			require.ErrorIs(t, w.Status().Ready(0), errBad)

			w.Fail("a", nil)
			pass(time.Minute)
			require.NoError(t, w.Status().Ready(0))
		}},
	})
}

func TestAStoreThatNeverConverges(t *testing.T) {
	requireSlowAndReported := func(t *testing.T, w *workplace) {
		t.Helper()
		require.ErrorIs(t, w.Status().Ready(0), reconcile.ErrContested)
		require.Len(t, w.log.lines(), 1)

		pass(time.Minute)
		w.Calls()
		for range 3600 {
			w.Trigger()
			pass(time.Second)
			require.ErrorIs(t, w.Status().Ready(0), reconcile.ErrContested)
		}
		require.LessOrEqual(t, len(writes(w.Calls())), 3600/15+1)
		require.LessOrEqual(t, len(w.log.lines()), 7)

		w.showOnEachLook(nil)
		pass(30 * time.Second)
		require.NoError(t, w.Status().Ready(0))
		require.True(t, w.change(leftover), "its past does not count against it")
	}

	subtests(t, rules{
		{"the same difference/is slowed down and reported within seconds", func(t *testing.T) {
			w := newWorkplace(t)
			w.showOnEachLook(always(leftover))
			pass(3 * time.Second)
			require.Less(t, len(writes(w.Calls())), 30)
			requireSlowAndReported(t, w)
		}},
		{"ever new differences/likewise, after ten minutes", func(t *testing.T) {
			w := newWorkplace(t)
			w.showOnEachLook(counting())
			pass(10*time.Minute + 3*time.Second)
			requireSlowAndReported(t, w)
		}},
		{"drift/does not wait for its back-off", func(t *testing.T) {
			w := newWorkplace(t)
			w.showOnEachLook(always(leftover))
			pass(time.Hour)
			w.showOnEachLook(nil)
			require.True(t, w.change(flushed))
			require.EqualValues(t, 1, w.target("one").Repaired)
		}},
		{"a new desired value/does not wait either", func(t *testing.T) {
			w := newWorkplace(t)
			w.showOnEachLook(always(leftover))
			pass(time.Hour)
			w.showOnEachLook(nil)
			w.table.Set("a", flushed)
			pass(5 * time.Millisecond)
			require.Equal(t, vals{"a": flushed}, w.Vals())
		}},
	})
}

func TestOrdinaryWorkHidesNoFight(t *testing.T) {
	subtests(t, rules{{"repairs back off, and the corrections between them do not", func(t *testing.T) {
		w := newWorkplace(t)
		repairs := 0
		for range 8 {
			if w.change(flushed) {
				repairs++
			}
			require.True(t, w.change(leftover))
		}
		require.InDelta(t, 4, repairs, 1)
		require.True(t, w.wasContested())
	}}})
}
