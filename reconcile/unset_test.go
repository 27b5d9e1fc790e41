package reconcile_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

// neverReplaced returns a fake and a table for it that has had no Replace.
func neverReplaced(content vals) (*fake, *table) {
	f := reconciletest.NewFake(content)
	return f, reconcile.NewTable("one", f, opts{})
}

func TestUnsetWithoutReplace(t *testing.T) {
	subtests(t, rules{
		{"deletes a key of an earlier process, also before the engine runs", func(t *testing.T) {
			f, tbl := neverReplaced(vals{"early": 1, "late": 1, "amended": 1, "unknown": 1})
			tbl.Unset("early")
			r := start(t, quiet, tbl)
			require.NotContains(t, f.Vals(), "early")

			tbl.Unset("late")
			tbl.Amend(vals{"new": 2}, []string{"amended", "new"})
			plan, err := r.Plan(t.Context())
			require.NoError(t, err)
			require.Len(t, plan.Targets[0].Changes, 3)

			pass(time.Second)
			require.Equal(t, vals{"new": 2, "unknown": 1}, f.Vals())
		}},
		{"is undone by Set", func(t *testing.T) {
			f, tbl := neverReplaced(vals{"a": 1})
			tbl.Unset("a")
			tbl.Set("a", 1)
			start(t, quiet, tbl)
			require.Empty(t, writes(f.Calls()))
		}},
		{"is retried, and outlasts a partial observation", func(t *testing.T) {
			f, tbl := neverReplaced(vals{"refused": 1, "hidden": 1})
			f.Fail("refused", errBad)
			f.Hide("hidden")
			tbl.Amend(nil, []string{"refused", "hidden"})
			start(t, quiet, tbl)

			f.Hide()
			pass(time.Minute)
			require.Equal(t, vals{"refused": 1}, f.Vals())

			f.Fail("refused", nil)
			pass(time.Minute)
			require.Empty(t, f.Vals())
		}},
		{"outlasts an observation that began before it", func(t *testing.T) {
			f, tbl := neverReplaced(nil)
			f.Before(func(context.Context, call) error { time.Sleep(time.Second); return nil })
			r := start(t, quiet, tbl)
			tbl.Unset("a")
			pass(time.Minute)

			f.Put("a", 1) // as if that observation had come too early for it
			r.Trigger()
			pass(time.Minute)
			require.Empty(t, f.Vals())
		}},
		{"holds a surprising share back", func(t *testing.T) {
			f, tbl := neverReplaced(many(40, 1))
			for key := range many(40, 1) {
				tbl.Unset(key)
			}
			r := start(t, quiet, tbl)
			require.Len(t, r.target("one").Held, 40)

			pass(time.Minute)
			require.Empty(t, f.Vals())
		}},
		{"is forgotten once the key is gone", func(t *testing.T) {
			f, tbl := neverReplaced(vals{"deleted": 1})
			tbl.Amend(nil, []string{"deleted", "absent"})
			r := start(t, quiet, tbl)

			f.Put("deleted", 2)
			f.Put("absent", 2)
			r.Trigger()
			pass(time.Minute)
			require.Equal(t, vals{"deleted": 2, "absent": 2}, f.Vals())
		}},
	})
}
