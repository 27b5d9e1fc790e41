package reconcile_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/reconcile"
	"github.com/cnikit/cnikit/reconcile/reconciletest"
)

// A callLog records the calls of several stores in their order, as in "slow apply k00001".
type callLog struct {
	mu    sync.Mutex
	lines []string
}

// table returns a synced table with content, whose writes take a while. Its keys that begin with "hung" time out.
func (j *callLog) table(name string, write time.Duration, content vals, o opts) (*fake, *table) {
	f := reconciletest.NewFake(content)
	f.Before(func(ctx context.Context, c call) error {
		j.mu.Lock()
		j.lines = append(j.lines, strings.TrimSpace(fmt.Sprint(name, " ", c.Op, " ", c.Key)))
		j.mu.Unlock()

		if strings.HasPrefix(c.Key, "hung") {
			<-ctx.Done()
			return ctx.Err()
		}
		if c.Op != "observe" {
			time.Sleep(write)
		}
		return nil
	})

	tbl := reconcile.NewTable(name, f, o)
	tbl.Replace(content)
	return f, tbl
}

// take returns the calls since the last time. It omits the keys, and counts equal calls in a row.
func (j *callLog) take() (summary []string) {
	j.mu.Lock()
	defer j.mu.Unlock()

	var last string
	var count int
	for _, line := range j.lines {
		kind := strings.Join(strings.Fields(line)[:2], " ")
		if kind != last {
			last, count = kind, 0
			summary = append(summary, "")
		}
		count++
		summary[len(summary)-1] = fmt.Sprint(count, " ", kind)
	}
	j.lines = nil
	return summary
}

const slowWrite = 100 * time.Millisecond

func TestASlowTableDoesNotStopTheOthers(t *testing.T) {
	for name, work := range map[string]struct{ before, after vals }{
		"creates": {nil, many(150, 1)},
		"deletes": {many(150, 1), nil},
	} {
		for _, phase := range []int{-1, 0, 1} {
			t.Run(fmt.Sprint(name, " in phase ", phase), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					var j callLog
					tenants, slow := j.table("slow", slowWrite, work.before, opts{Phase: phase, DeleteFloor: 1000})
					kernel, routes := j.table("routes", 0, vals{"old": 1}, opts{})
					r := start(t, quiet, slow, routes)
					tenants.Calls()

					slow.Replace(work.after)
					pass(time.Second)
					kernel.Remove("old")
					r.Trigger(routes)
					routes.Set("new", 1)
					pass(time.Second / 2)
					require.Equal(t, vals{"old": 1, "new": 1}, kernel.Vals())
					require.True(t, r.target("routes").Converged)
					require.Empty(t, r.target("slow").Held, "Deletes that wait for a turn are no reason for a warning.")
					require.Less(t, time.Since(r.Status().BusySince), time.Second)

					require.NoError(t, r.Wait(t.Context()))
					require.Len(t, tenants.Vals(), len(work.after))
					require.Len(t, tenants.Calls(), 150, "Each key is written once, and no turn needs an observation.")

					written := 0
					pass(time.Second)
					for _, round := range r.newRounds() {
						written += round.Applied + round.Deleted
					}
					require.Equal(t, 152, written)
				})
			})
		}
	}
}

func TestManyBatchesDoNotStopTheOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		flood, written := reconciletest.NewFake(vals{}), 0
		batch := func(_ context.Context, writes []reconcile.Write[string, int]) error {
			time.Sleep(slowWrite)
			written += len(writes)
			return nil
		}
		slow := reconcile.NewTable("slow", flood, opts{Batch: batch})
		slow.Replace(nil)
		kernel, routes := one(vals{"a": 1})
		r := start(t, quiet, slow, routes)
		flood.Calls()

		slow.Replace(many(50_000, 1))
		pass(time.Second)
		kernel.Remove("a")
		r.Trigger(routes)
		pass(time.Second / 2)
		require.Equal(t, vals{"a": 1}, kernel.Vals())
		require.False(t, r.target("slow").Converged)

		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, 50_000, written)
		require.Empty(t, flood.Calls())
	})
}

func TestBatchSizeLimitsCreatesButNotDeletes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var sizes []int
		o := opts{BatchSize: 4, Batch: func(_ context.Context, writes []reconcile.Write[string, int]) error {
			sizes = append(sizes, len(writes))
			return nil
		}}
		_, devices := new(callLog).table("devices", 0, nil, o)
		r := start(t, quiet, devices)

		for _, desired := range []vals{many(10, 1), nil} {
			devices.Replace(desired)
			require.NoError(t, r.Wait(t.Context()))
		}
		require.Equal(t, []int{4, 4, 2, 10}, sizes)

		_, devices = new(callLog).table("devices", 0, nil, opts{BatchSize: -1})
		_, err := reconcile.New(reconcile.Options{Targets: []reconcile.Target{devices}})
		require.ErrorContains(t, err, "BatchSize=-1: is out of range")
	})
}

func TestANewKeyWaitsForASlowRepairOfTheSameRound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var j callLog
		kernel, slow := j.table("slow", slowWrite, many(50, 1), opts{})
		_, routes := j.table("routes", 0, nil, opts{Phase: 1})
		r := start(t, quiet, slow, routes)
		j.take()

		for key := range many(50, 1) {
			kernel.Remove(key)
		}
		r.Trigger(slow)
		routes.Set("a", 1)
		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, []string{"1 slow observe", "50 slow apply", "1 routes apply"}, j.take())
	})
}

func TestATableThatHasNeverConvergedDoesNotOvertake(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var j callLog
		_, slow := j.table("slow", slowWrite, nil, opts{})
		_, conflist := j.table("conflist", 0, nil, opts{Phase: 1})
		slow.Replace(many(50, 1))
		conflist.Replace(vals{"a": 1})

		r := start(t, quiet, slow, conflist)
		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, []string{"1 slow observe", "50 slow apply", "1 conflist observe", "1 conflist apply"}, j.take())
	})
}

func TestChangesThatArriveTogetherKeepTheirOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var j callLog
		_, devices := j.table("devices", 0, vals{"old": 1}, opts{})
		_, slow := j.table("slow", slowWrite, vals{"old": 1}, opts{Phase: 1})
		_, routes := j.table("routes", 0, vals{"old": 1, "changed": 1}, opts{Phase: 2})
		r := start(t, quiet, devices, slow, routes)
		j.take()

		devices.Replace(vals{"new": 1})
		slow.Replace(many(50, 1))
		routes.Replace(vals{"new": 1, "changed": 2})
		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, []string{
			"1 devices apply", "50 slow apply", "2 routes apply", "1 routes delete", "1 slow delete", "1 devices delete",
		}, j.take())
	})
}

func TestChangesThatArriveTogetherDuringABacklogKeepTheirOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var j callLog
		_, devices := j.table("devices", 0, vals{"old": 1}, opts{})
		_, slow := j.table("slow", slowWrite, vals{"old": 1}, opts{Phase: 1})
		_, routes := j.table("routes", 0, nil, opts{Phase: 2})
		r := start(t, quiet, devices, slow, routes)
		j.take()

		slow.Amend(many(50, 1), nil)
		pass(time.Second + slowWrite/2)
		devices.Unset("old")
		slow.Amend(vals{"new": 1}, []string{"old"})
		routes.Set("new", 1)
		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, []string{"51 slow apply", "1 routes apply", "1 slow delete", "1 devices delete"}, j.take())
	})
}

func TestARepairOvertakesWithoutTheChangesThatWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var j callLog
		_, slow := j.table("slow", slowWrite, nil, opts{})
		kernel, routes := j.table("routes", 0, vals{"lost": 1, "unwanted": 1}, opts{Phase: 1})
		r := start(t, quiet, slow, routes)

		slow.Replace(many(50, 1))
		routes.Replace(vals{"lost": 1, "first": 1})
		pass(time.Second)
		slow.Set("second", 1)
		routes.Set("second", 1)
		pass(time.Second)
		routes.Set("alone", 1)
		kernel.Remove("lost")
		r.Trigger(routes)
		pass(time.Second)
		require.Equal(t, vals{"lost": 1, "unwanted": 1, "alone": 1}, kernel.Vals())
		require.False(t, r.target("routes").Converged)

		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, vals{"lost": 1, "first": 1, "second": 1, "alone": 1}, kernel.Vals())
		require.EqualValues(t, 1, r.target("routes").Repaired)
	})
}

func TestAfterWaitsForASlowTableAndObservesOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var j callLog
		_, slow := j.table("slow", slowWrite, nil, opts{DeleteFloor: 1000})
		_, routes := j.table("routes", 0, nil, opts{Phase: 1, After: []reconcile.Target{slow}})
		r := start(t, quiet, slow, routes)
		j.take()

		slow.Replace(many(50, 1))
		pass(time.Second)
		routes.Set("a", 1)
		require.Equal(t, []string{"slow"}, r.target("routes").Waiting)
		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, []string{"50 slow apply", "1 routes observe", "1 routes apply"}, j.take())

		slow.Replace(nil)
		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, []string{"50 slow delete", "1 routes observe"}, j.take())
	})
}

func TestASlowTableStopsWhenItsDependencyFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var j callLog
		kernel, devices := j.table("devices", 0, nil, opts{})
		flood, slow := j.table("slow", slowWrite, nil, opts{After: []reconcile.Target{devices}})
		r := start(t, quiet, devices, slow)

		slow.Replace(many(50, 1))
		pass(time.Second)
		kernel.Fail("bad", errBad)
		devices.Set("bad", 1)
		pass(time.Minute)
		require.Less(t, len(flood.Vals()), 20)

		devices.Unset("bad")
		require.NoError(t, r.Wait(t.Context()))
		require.Equal(t, many(50, 1), flood.Vals())
	})
}

func TestSlowDeletesPassTheGuardOnceAndKeepTheirOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var j callLog
		_, devices := j.table("devices", 0, vals{"a": 1}, opts{})
		kernel, slow := j.table("slow", slowWrite, many(50, 1), opts{Phase: 1})
		r := start(t, quiet, devices, slow)
		j.take()

		slow.Replace(nil)
		devices.Replace(nil)
		pass(9 * time.Second)
		require.Empty(t, j.take())

		pass(2 * time.Second)
		slow.Set("k00049", 1)
		slow.Set("new", 1)
		pass(time.Second)
		require.Contains(t, kernel.Vals(), "new", "A create does not wait for the deletes.")

		r.Trigger(slow)
		pass(4 * time.Second)
		require.Equal(t, vals{"k00049": 1, "new": 1}, kernel.Vals())
		calls := j.take()
		require.Equal(t, len(calls)-1, slices.Index(calls, "1 devices delete"))
	})
}

func TestTheGuardCountsAllDeletesOfASlowTable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var j callLog
		kernel, slow := j.table("slow", slowWrite, many(100, 1), opts{})
		r := start(t, quiet, slow)

		slow.Replace(many(20, 2))
		pass(5 * time.Second)
		require.Len(t, kernel.Vals(), 100)
		require.Len(t, r.target("slow").Held, 80)
	})
}

func TestKeysThatAlwaysTimeOutStarveNobody(t *testing.T) {
	hung := vals{}
	for i := range 7 {
		hung[fmt.Sprint("hung", i)] = 1
	}

	t.Run("deletes", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			var j callLog
			lower, devices := j.table("devices", 0, vals{"a": 1}, opts{})
			kernel, slow := j.table("slow", 0, merge(hung, vals{"last": 1}), opts{Phase: 1})
			start(t, quiet, devices, slow)

			slow.Replace(nil)
			devices.Replace(nil)
			pass(10 * time.Minute)
			require.Equal(t, hung, kernel.Vals())
			require.Empty(t, lower.Vals())
		})
	})

	t.Run("creates of two tables", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			var j callLog
			_, first := j.table("first", 0, nil, opts{})
			_, second := j.table("second", 0, nil, opts{})
			kernel, routes := j.table("routes", 0, vals{"a": 1}, opts{})
			start(t, quiet, first, second, routes)

			first.Replace(hung)
			pass(25 * time.Second)
			second.Replace(hung)
			routes.Replace(nil)
			pass(10 * time.Minute)
			require.Empty(t, kernel.Vals())
		})
	})
}

func TestTheNextRunFinishesTheWorkOfASlowTable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var j callLog
		kernel, slow := j.table("slow", slowWrite, nil, opts{})
		slow.Replace(many(50, 1))
		engine, err := reconcile.New(reconcile.Options{Targets: []reconcile.Target{slow}})
		require.NoError(t, err)

		for _, runs := range []time.Duration{1050 * time.Millisecond, 1150 * time.Millisecond, time.Minute} {
			require.False(t, engine.Status().Targets[0].Converged)
			ctx, cancel := context.WithTimeout(t.Context(), runs)
			require.NoError(t, engine.Run(ctx))
			cancel()
		}
		require.Equal(t, many(50, 1), kernel.Vals())
		require.True(t, engine.Status().Targets[0].Converged)
	})
}
