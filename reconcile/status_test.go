package reconcile_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
)

func TestOnlyDriftCountsAsRepaired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, table := one(vals{"old": 1})
		table.Replace(vals{"a": 1, "b": 1, "c": 1})
		r := start(t, reconcile.Options{}, table)
		table.Set("a", 2)
		table.Unset("c")
		r.Trigger()
		pass(time.Hour)
		require.Zero(t, r.target("one").Repaired, "the first round, and changes of the table")

		r.HoldDeletes(true)
		require.NoError(t, f.Apply(t.Context(), "a", 7, nil))
		require.NoError(t, f.Delete(t.Context(), "b", 1))
		require.NoError(t, f.Apply(t.Context(), "stray", 1, nil))
		pass(time.Hour)
		require.EqualValues(t, 2, r.target("one").Repaired)
		r.HoldDeletes(false)
		pass(time.Hour)
		require.EqualValues(t, 3, r.target("one").Repaired)
		var named []string
		for _, round := range r.newRounds() {
			named = append(named, round.Repaired...)
		}
		require.Equal(t, []string{"one", "one"}, named, "once in each round with repairs")
	})
}

func TestAnExpectedDifferenceIsCorrectedButNotCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, _ := one(nil)
		table := reconcile.NewTable("one", f, reconcile.TableOptions[string, int]{
			Expected: func(desired, observed int) bool { return observed > desired },
		})
		table.Replace(vals{"a": 1, "b": 1})
		r := start(t, reconcile.Options{}, table)

		require.NoError(t, f.Apply(t.Context(), "a", 2, nil))
		require.NoError(t, f.Apply(t.Context(), "b", 0, nil))
		pass(time.Hour)
		got, err := f.Observe(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, vals{"a": 1, "b": 1}, got)
		require.EqualValues(t, 1, r.target("one").Repaired)
	})
}

func TestBusySinceShowsAHungRound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, table := one(nil)
		release := make(chan struct{})
		e, err := reconcile.New(reconcile.Options{
			Targets: []reconcile.Target{table}, OnRound: func(reconcile.Round) { <-release },
		})
		require.NoError(t, err)
		go func() { _ = e.Run(t.Context()) }()
		pass(time.Hour)
		require.Equal(t, time.Hour, time.Since(e.Status().BusySince))
		close(release)
		synctest.Wait()
		require.Zero(t, e.Status().BusySince)
	})
}
