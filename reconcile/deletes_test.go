package reconcile_test

import (
	"context"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

func TestSynced(t *testing.T) {
	subtests(t, rules{{"only what is unset is deleted before the first replace", func(t *testing.T) {
		f := reconciletest.NewFake(vals{"old": 1, "a": 9})
		tbl := reconcile.NewTable("one", f, opts{})
		r := start(t, quiet, tbl)
		tbl.Set("a", 1)
		tbl.Set("b", 2)
		pass(time.Second)
		tbl.Unset("b")
		r.Trigger()
		pass(time.Hour)
		require.False(t, tbl.Synced())
		require.False(t, r.target("one").Converged)
		require.ErrorContains(t, r.Status().Ready(0), "Replace has not been called")
		require.Equal(t, vals{"old": 1, "a": 1}, f.Vals())

		tbl.Replace(vals{"a": 1})
		pass(time.Second)
		require.True(t, tbl.Synced())
		require.True(t, r.target("one").Converged)
		require.Equal(t, vals{"a": 1}, f.Vals())
	}}, {"a dependent target waits for a look after the other's first replace", func(t *testing.T) {
		f, g := reconciletest.NewFake(vals{"dev": 1}), reconciletest.NewFake(vals{"r": 1})
		f.Before(func(context.Context, call) error { time.Sleep(time.Second); return nil })
		device := reconcile.NewTable("device", f, opts{})
		routes := reconcile.NewTable("routes", g, opts{After: []reconcile.Target{device}})
		r := start(t, quiet, device, routes)
		pass(time.Second) // the observation has ended, and the next one may begin in a second
		routes.Replace(vals{"r": 1})
		device.Replace(vals{"dev": 1})
		pass(time.Second - time.Millisecond)
		require.Equal(t, []call{observe()}, f.Calls())
		require.False(t, r.target("device").Converged, "an earlier observation does not count")
		require.Empty(t, g.Calls())
		pass(time.Second + 5*time.Millisecond)
		require.Equal(t, []call{observe()}, f.Calls())
		require.Equal(t, []call{observe()}, g.Calls())
		require.True(t, r.target("routes").Converged)
	}}})
}

func TestGuard(t *testing.T) {
	subtests(t, rules{
		{"a surprising share is held until a second look agrees", func(t *testing.T) {
			f, tbl := one(many(40, 1))
			r := start(t, quiet, tbl)
			tbl.Replace(nil)
			pass(5 * time.Millisecond)
			require.Len(t, f.Vals(), 40)
			require.Len(t, r.target("one").Held, 40)
			require.Equal(t, 40, r.newRounds()[1].Held)
			require.NoError(t, r.Status().Ready(0), "too much is not too little")
			pass(9 * time.Second)
			r.Trigger() // an observation, but too early to confirm the first
			pass(time.Second - 10*time.Millisecond)
			require.Len(t, f.Vals(), 40)
			pass(10 * time.Millisecond)
			require.Empty(t, f.Vals())
			require.Empty(t, r.target("one").Held)
		}},
		{"an amendment is held as a whole, and its changes are applied", func(t *testing.T) {
			f, tbl := one(many(40, 1))
			r := start(t, quiet, tbl)
			tbl.Amend(vals{"k00000": 2, "new": 3}, slices.Collect(maps.Keys(many(40, 1))))
			pass(5 * time.Millisecond)
			want := many(40, 1)
			want["k00000"], want["new"] = 2, 3
			require.Equal(t, want, f.Vals())
			require.Len(t, r.target("one").Held, 39)
		}},
		{"a source that recovers in time loses nothing", func(t *testing.T) {
			f, tbl := one(many(40, 1))
			r := start(t, quiet, tbl)
			f.Calls()
			tbl.Replace(nil)
			pass(9 * time.Second)
			tbl.Replace(many(35, 1))
			pass(5 * time.Millisecond)
			require.Len(t, f.Vals(), 35, "the remaining keys are expected and deleted at once")
			require.Len(t, writes(f.Calls()), 5)
			require.Empty(t, r.target("one").Held)
			pass(time.Hour)
			require.Len(t, f.Vals(), 35)
		}},
		{"keys that join later wait for a second look of their own", func(t *testing.T) {
			f, tbl := one(many(40, 1))
			start(t, quiet, tbl)
			tbl.Replace(vals{"k00000": 1, "k00001": 1})
			pass(5 * time.Second)
			tbl.Unset("k00000")
			pass(5*time.Second + 5*time.Millisecond)
			require.Equal(t, vals{"k00000": 1, "k00001": 1}, f.Vals(), "the others go after ten seconds")
			pass(5 * time.Second)
			require.Equal(t, vals{"k00001": 1}, f.Vals())
		}},
		{"the floor is always allowed", func(t *testing.T) {
			f, tbl := one(many(10, 1))
			start(t, quiet, tbl)
			tbl.Replace(nil)
			pass(5 * time.Millisecond)
			require.Empty(t, f.Vals())
		}},
		{"a table can have a floor of its own", func(t *testing.T) {
			f, g := reconciletest.NewFake(many(3, 1)), reconciletest.NewFake(many(3, 1))
			strict := reconcile.NewTable("strict", f, opts{DeleteFloor: -1})
			loose := reconcile.NewTable("loose", g, opts{})
			r := start(t, quiet, strict, loose)
			strict.Replace(many(3, 1))
			loose.Replace(many(3, 1))
			pass(time.Second)
			strict.Replace(many(2, 1))
			pass(time.Second)
			require.Len(t, f.Vals(), 2, "one of three is ordinary")
			strict.Replace(nil)
			loose.Replace(nil)
			plan, err := r.Plan(t.Context())
			require.NoError(t, err)
			require.True(t, plan.Targets[0].Changes[0].Held)
			pass(time.Second)
			require.Len(t, f.Vals(), 2)
			require.Empty(t, g.Vals())
			pass(10 * time.Second)
			require.Empty(t, f.Vals(), "the second look agrees")
		}},
		{"half is allowed", func(t *testing.T) {
			f, tbl := one(many(40, 1))
			start(t, quiet, tbl)
			tbl.Replace(many(20, 1))
			pass(5 * time.Millisecond)
			require.Len(t, f.Vals(), 20)
		}},
		{"changes one by one add up within a round", func(t *testing.T) {
			f, tbl := one(many(40, 1))
			start(t, quiet, tbl)
			for k := range many(40, 1) {
				tbl.Unset(k)
			}
			pass(5 * time.Millisecond)
			require.Len(t, f.Vals(), 40)
		}},
		{"time alone is not a second look", func(t *testing.T) {
			f, tbl := one(many(40, 1))
			f.Before(func(_ context.Context, c call) error {
				if c == apply("slow") {
					time.Sleep(2 * time.Second) // beyond the time of the second observation
				}
				return nil
			})
			start(t, quiet, tbl)
			f.Calls()
			tbl.Replace(nil)
			pass(9 * time.Second)
			tbl.Set("slow", 1)
			pass(time.Minute)
			require.Equal(t, []call{apply("slow"), observe()}, f.Calls()[:2])
			require.Equal(t, vals{"slow": 1}, f.Vals())
		}},
		{"a partial look confirms nothing", func(t *testing.T) {
			f, tbl := one(many(40, 1))
			start(t, quiet, tbl)
			tbl.Replace(nil)
			pass(time.Second)
			f.Hide("other")
			pass(time.Hour)
			require.Len(t, f.Vals(), 40)
		}},
		{"a partial look does not forget since when deletes are held", func(t *testing.T) {
			f, tbl := one(many(40, 1))
			r := start(t, quiet, tbl)
			tbl.Replace(nil)
			pass(5 * time.Second)
			f.Hide("other")
			r.Trigger()
			pass(time.Second)
			require.Len(t, r.target("one").Held, 40)
			f.Hide()
			pass(4*time.Second + 10*time.Millisecond)
			require.Empty(t, f.Vals())
		}},
		{"a key that was wanted again during partial looks is held anew", func(t *testing.T) {
			f, tbl := one(many(40, 1))
			r := start(t, quiet, tbl)
			tbl.Replace(nil)
			pass(5 * time.Second)
			f.Hide("other")
			r.Trigger()
			pass(time.Second)
			tbl.Set("k00000", 1)
			pass(time.Second)
			tbl.Unset("k00000")
			f.Hide()
			pass(4 * time.Second)
			require.Equal(t, vals{"k00000": 1}, f.Vals())
		}},
		{"share 1 and a negative floor/never hold, hold everything", func(t *testing.T) {
			f, tbl := one(many(40, 1))
			g := reconciletest.NewFake(vals{"a": 1})
			small := reconcile.NewTable("small", g, opts{})
			start(t, reconcile.Options{MaxDeleteShare: 1}, tbl)
			start(t, reconcile.Options{DeleteFloor: -1}, small)
			tbl.Replace(nil)
			small.Replace(nil)
			pass(5 * time.Millisecond)
			require.Empty(t, f.Vals())
			require.Len(t, g.Vals(), 1)
		}},
	})
}

// An onion has targets that each need the targets of lower phases: per peer two routes, two neighbors and one FDB
// entry.
type onion struct {
	fdbStore, neighStore, routeStore *fake
	fdb, neigh, route                *table
}

func newOnion(peers int) *onion {
	o := &onion{}
	o.fdbStore, o.fdb = layer("fdb", 1, peers)
	o.neighStore, o.neigh = layer("neighbors", 2, 2*peers)
	o.routeStore, o.route = layer("routes", 3, 2*peers)
	return o
}

func layer(name string, phase, n int) (*fake, *table) {
	f := reconciletest.NewFake(many(n, 1))
	tbl := reconcile.NewTable(name, f, opts{Phase: phase})
	tbl.Replace(many(n, 1))
	return f, tbl
}

// want sets the number of wanted peers.
func (o *onion) want(peers int) {
	o.fdb.Replace(many(peers, 1))
	o.neigh.Replace(many(2*peers, 1))
	o.route.Replace(many(2*peers, 1))
}

// left returns the numbers of existing FDB entries, neighbors and routes.
func (o *onion) left() [3]int {
	return [3]int{len(o.fdbStore.Vals()), len(o.neighStore.Vals()), len(o.routeStore.Vals())}
}

func (o *onion) start(t *testing.T) *rig { return start(t, quiet, o.fdb, o.neigh, o.route) }

func TestDeleteOrder(t *testing.T) {
	subtests(t, rules{
		{"held/lower phases keep the keys that held keys need, and go with them", func(t *testing.T) {
			o := newOnion(8)
			r := o.start(t)
			r.newRounds()
			o.want(0)
			pass(time.Second)
			require.Equal(t, [3]int{8, 16, 16}, o.left())
			require.Len(t, r.target("fdb").Held, 8)
			require.Equal(t, 8+16+16, r.newRounds()[0].Held)
			require.NoError(t, r.Status().Ready(0))
			pass(10 * time.Second)
			require.Equal(t, [3]int{0, 0, 0}, o.left())
			require.Empty(t, r.target("fdb").Held)
			require.Len(t, r.newRounds(), 1, "one round deletes them all")
		}},
		{"held/a source that recovers in time finds everything there", func(t *testing.T) {
			o := newOnion(8)
			r := o.start(t)
			o.want(0)
			pass(9 * time.Second)
			o.want(7)
			pass(5 * time.Millisecond)
			require.Equal(t, [3]int{7, 14, 14}, o.left(), "the remaining keys are expected and deleted at once")
			require.Empty(t, r.target("fdb").Held)
			pass(time.Hour)
			require.Equal(t, [3]int{7, 14, 14}, o.left())
		}},
		{"held/a delete that passed the guard and only waits its turn is not held again", func(t *testing.T) {
			o := newOnion(8)
			o.routeStore.Fail("k00000", errBad)
			o.start(t)
			o.want(0)
			pass(10*time.Second + 5*time.Millisecond)
			require.Equal(t, [3]int{8, 16, 1}, o.left())
			o.routeStore.Fail("k00000", nil)
			pass(100 * time.Millisecond)
			require.Equal(t, [3]int{0, 0, 0}, o.left())
		}},
		{"held/creates of lower phases go on", func(t *testing.T) {
			o := newOnion(8)
			o.start(t)
			o.want(0)
			o.fdb.Set("new", 1)
			pass(5 * time.Millisecond)
			require.Contains(t, o.fdbStore.Vals(), "new")
		}},
		{"held/a target of the same phase is not concerned", func(t *testing.T) {
			o := newOnion(8)
			f, other := layer("other", 3, 5)
			start(t, quiet, o.fdb, o.neigh, other, o.route)
			o.want(0)
			other.Replace(nil)
			pass(time.Second)
			require.Empty(t, f.Vals())
		}},
		{"failed/lower phases wait for the retry", func(t *testing.T) {
			o := newOnion(8)
			o.routeStore.Fail("k00014", errBad)
			r := o.start(t)
			o.want(7)
			pass(10 * time.Millisecond)
			require.Equal(t, [3]int{8, 16, 15}, o.left())
			require.Equal(t, []string{"k00007"}, r.target("fdb").Held)
			o.routeStore.Fail("k00014", nil)
			pass(100 * time.Millisecond)
			require.Equal(t, [3]int{7, 14, 14}, o.left())
		}},
		{"failed/also in rounds in which it rests", func(t *testing.T) {
			o := newOnion(8)
			o.routeStore.Fail("k00014", errBad)
			o.start(t)
			o.want(7)
			for i := range 4 {
				pass(10 * time.Millisecond)
				o.fdb.Set("k00000", i+2)
			}
			require.Equal(t, [3]int{8, 16, 15}, o.left())
		}},
		{"failed/not for ever, and the key goes on being tried", func(t *testing.T) {
			o := newOnion(8)
			o.routeStore.Fail("k00014", errBad)
			r := o.start(t)
			o.want(7)
			pass(3 * time.Second)
			require.Equal(t, [3]int{7, 14, 15}, o.left())
			require.Empty(t, r.target("fdb").Held)
			require.Len(t, r.target("routes").Failing, 1)
			o.fdb.Unset("k00000")
			pass(5 * time.Millisecond)
			require.Equal(t, [3]int{6, 14, 15}, o.left())
		}},
		{"failed/a lower key that failed before makes no busy loop while it waits", func(t *testing.T) {
			o := newOnion(8)
			o.fdbStore.Fail("k00007", errBad)
			r := o.start(t)
			o.fdb.Unset("k00007")
			pass(time.Second)
			o.routeStore.Before(func(_ context.Context, c call) error {
				if c.Op == "delete" {
					time.Sleep(time.Minute / 10)
					return errBad
				}
				return nil
			})
			o.route.Replace(nil)
			pass(time.Millisecond)
			r.newRounds()
			pass(9 * time.Second)
			require.Less(t, len(r.newRounds()), 10)
		}},
		{"plan/reports that they are held", func(t *testing.T) {
			o := newOnion(8)
			o.want(0)
			e, err := reconcile.New(reconcile.Options{Targets: []reconcile.Target{o.fdb, o.neigh, o.route}})
			require.NoError(t, err)
			p, err := e.Plan(t.Context())
			require.NoError(t, err)
			require.Contains(t, p.String(), "fdb (phase 1):\n  - k00000: 1 (held)\n")
		}},
	})
}
