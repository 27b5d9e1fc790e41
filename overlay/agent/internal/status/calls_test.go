package status

import (
	"context"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// watched is a set of calls in a synctest bubble.
type watched struct {
	Calls

	t       *testing.T
	log     strings.Builder
	changes atomic.Int32
}

func inBubble(t *testing.T, test func(*watched)) {
	synctest.Test(t, func(t *testing.T) {
		w := &watched{t: t}
		w.Log = slog.New(slog.NewTextHandler(&w.log, nil))
		w.Changed = func() { w.changes.Add(1) }
		test(w)
	})
}

// begin starts a call of doorman's hook; a timeout of 0 means none.
func (w *watched) begin(role Role, timeout time.Duration) *Call {
	ctx := w.t.Context()
	if timeout > 0 {
		var cancel func()
		ctx, cancel = context.WithTimeout(ctx, timeout)
		w.t.Cleanup(cancel)
	}
	return w.Begin(ctx, Hook{Feature: "doorman", Name: "PodAdded", Role: role})
}

// after advances the time, and names the consequences of the calls.
func (w *watched) after(d time.Duration) string {
	time.Sleep(d)
	synctest.Wait()

	var words []string
	if len(w.Slow()) > 0 {
		words = append(words, "slow")
	}
	if len(w.StopsPods(ForNewPod, ForRestore)) > 0 {
		words = append(words, "stops")
	}
	if w.Health() != nil {
		words = append(words, "restart")
	}
	return strings.Join(words, " ")
}

const pluginLimit = 59 * time.Second

func TestAHookThatHangsIsReportedInSteps(t *testing.T) {
	inBubble(t, func(w *watched) {
		call := w.begin(ForNewPod, pluginLimit)
		require.Empty(t, w.after(29*time.Second))
		require.Zero(t, w.changes.Load())

		require.Equal(t, "slow", w.after(time.Second))
		require.Contains(t, w.log.String(), "feature=doorman hook=PodAdded")
		require.EqualValues(t, 1, w.changes.Load())

		require.Equal(t, "slow stops", w.after(30*time.Second))
		require.EqualValues(t, 2, w.changes.Load())
		found := w.StopsPods(ForNewPod)[0]
		require.Equal(t, codes.HookStuck+" doorman", found.Code+" "+found.Subject)

		w.begin(ForNewPod, pluginLimit).End(false)
		require.Equal(t, "slow stops restart", w.after(time.Minute), "a failed call shows no progress")

		call.End(true)
		require.Empty(t, w.after(time.Hour))
		require.EqualValues(t, 3, w.changes.Load())
	})
}

func TestTheConsequencesDependOnWhoWaits(t *testing.T) {
	for role, want := range map[Role]string{
		ForRequest: "slow", ForNewPod: "slow stops restart", ForRestore: "slow stops", ForAgent: "slow restart", Endless: "",
	} {
		inBubble(t, func(w *watched) {
			w.begin(role, 0)
			require.Equal(t, want, w.after(time.Hour), role)
			require.Len(t, w.Running(), 1)
		})
	}
}

func TestAQueueOnABusyNodeDoesNotStall(t *testing.T) {
	inBubble(t, func(w *watched) {
		var queue []*Call
		for range 30 {
			queue = append(queue, w.begin(ForNewPod, pluginLimit))
		}

		for _, call := range queue {
			require.Contains(t, []string{"", "slow"}, w.after(20*time.Second))
			call.End(true)
		}
		require.Empty(t, w.after(0))
	})
}

func TestAHookThatHangsForOnePodStopsNoOther(t *testing.T) {
	inBubble(t, func(w *watched) {
		w.begin(ForNewPod, pluginLimit)
		other := w.begin(ForNewPod, time.Hour)
		require.Equal(t, "slow stops", w.after(time.Minute))
		require.True(t, w.StalledForOnePod())

		other.End(true)
		require.Equal(t, "slow", w.after(time.Hour))
	})
}

func TestAHookHasAsLongAsItsPluginWaits(t *testing.T) {
	inBubble(t, func(w *watched) {
		w.begin(ForNewPod, 2*time.Minute)
		require.Equal(t, "slow", w.after(2*time.Minute))
		require.Equal(t, "slow stops", w.after(time.Second))
	})
}

func TestASecondPodRemovesTheDoubt(t *testing.T) {
	inBubble(t, func(w *watched) {
		report := func(other ...reconcile.Finding) Report {
			r := &Reporter{Log: w.Log, Share: func(_, _ *Report) {}}
			r.Update(Facts{
				Topology: overlay.Topology{Self: &overlay.Peer{}}, NotReady: other,
				Stuck: w.StopsPods(ForNewPod), StuckForOne: w.StalledForOnePod(),
			})
			last, _ := r.Last()
			return last
		}

		w.begin(ForNewPod, pluginLimit)
		w.after(time.Minute)
		require.False(t, report().Ready)
		require.Contains(t, report().Reason, "doorman")
		require.True(t, report().TryAdd)
		require.False(t, report(reconcile.Finding{Message: "no tunnel"}).TryAdd)

		w.begin(ForNewPod, pluginLimit)
		w.after(time.Minute)
		require.False(t, report().Ready)
		require.False(t, report().TryAdd)
	})
}

func TestAStoppingAgentGivesUpOnlyOnHooks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		done := make(chan struct{})
		calls := &Calls{Log: slog.New(slog.DiscardHandler)}
		run := calls.Begin(t.Context(), Hook{Feature: "doorman", Name: "Run", Role: Endless})

		began := time.Now()
		require.ErrorContains(t, calls.AwaitStop(done), "the hook Run of the feature doorman")
		require.Equal(t, stopLimit, time.Since(began))

		run.End(true)
		time.AfterFunc(time.Minute, func() { close(done) })
		require.NoError(t, calls.AwaitStop(done))
	})
}
