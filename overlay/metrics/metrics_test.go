package metrics_test

import (
	"errors"
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/metrics"
	"github.com/cnikit/cnikit/reconcile"
)

// requireSamples scrapes a collector and returns the page.
func requireSamples(t *testing.T, c metrics.Collector, prefix string, samples ...string) string {
	t.Helper()
	handler, err := metrics.Handler(c)
	require.NoError(t, err)
	page := httptest.NewRecorder()
	handler.ServeHTTP(page, httptest.NewRequest("GET", "/metrics", nil))
	for _, sample := range samples {
		require.Contains(t, page.Body.String(), "\n"+prefix+sample+"\n")
	}
	return page.Body.String()
}

func TestEngine(t *testing.T) {
	failed := []reconcile.KeyError{{Target: "a"}}
	e := metrics.NewEngine(func() reconcile.Status {
		return reconcile.Status{Targets: []reconcile.TargetStatus{
			{
				Name: "a", Desired: 5, Observed: 6, Failing: failed, Held: []string{"x", "y"},
				Repaired: 7, LastLook: time.Unix(90, 0),
			},
			{Name: "b", Converged: true},
		}}
	})
	e.OnRound(reconcile.Round{Took: time.Second, Applied: 4, Failed: failed})
	e.OnRound(reconcile.Round{Took: 2 * time.Second, Deleted: 1, Failed: failed})
	page := requireSamples(t, e, "cnikit_reconcile_", "round_duration_seconds_count 2", "round_duration_seconds_sum 3",
		"applied_total 4", "deleted_total 1",
		`keys{state="desired",target="a"} 5`, `keys{state="observed",target="a"} 6`, `keys{state="failing",target="a"} 1`,
		`keys{state="held",target="a"} 2`,
		`failures_total{target="a"} 2`, `failures_total{target="b"} 0`, `converged{target="a"} 0`, `converged{target="b"} 1`,
		`drift_repaired_total{target="a"} 7`, `last_look_timestamp_seconds{target="a"} 90`)
	require.NotContains(t, page, `seconds{target="b"}`)
	require.Contains(t, page, "drift_repaired_total counter\n")
}

func TestTheTopologyAgesOnlyWithoutItsSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const prefix = "cnikit_overlay_"
		topology, known := overlay.Topology{}, false
		c := metrics.NewTopology(func() (overlay.Topology, bool) { return topology, known })
		require.NotContains(t, requireSamples(t, c, prefix, "source_up 0"), "topology_age")

		known, topology.Problems =
			true, []overlay.Problem{{Kind: overlay.Stale, Value: time.Now().Add(-time.Hour).Format(time.RFC3339)}}
		requireSamples(t, c, prefix, "source_up 0", "topology_age_seconds 3600")

		topology.Problems = nil
		for range 2 {
			c.OnSourceError(errors.New("refused"))
			time.Sleep(time.Minute)
		}
		requireSamples(t, c, prefix, "source_up 0", "topology_age_seconds 120", "source_errors_total 2")
		c.OnSourceGood()
		time.Sleep(time.Hour)
		requireSamples(t, c, prefix, "source_up 1", "topology_age_seconds 0")
	})
}

func TestProblemsOfABackend(t *testing.T) {
	const prefix = "cnikit_overlay_problems"
	topology := overlay.Topology{Problems: []overlay.Problem{{Kind: "no-key"}, {Kind: "no-key"}, {}, {Kind: "\xff"}}}
	c := metrics.NewTopology(func() (overlay.Topology, bool) { return topology, true })
	requireSamples(t, c, prefix, `{kind="no-key"} 2`, `{kind="other"} 1`, `{kind="bad-data"} 0`)
	topology.Problems = nil
	requireSamples(t, c, prefix, `{kind="no-key"} 0`)

	for i := range 1000 {
		topology.Problems = append(topology.Problems, overlay.Problem{Kind: fmt.Sprint("no-key-of-node-", i)})
	}
	topology.Problems = append(topology.Problems, overlay.Problem{Kind: overlay.BadData})
	page := requireSamples(t, c, prefix, `{kind="bad-data"} 1`)
	require.Equal(t, 64, strings.Count(page, "\n"+prefix))
}

func TestBadMetrics(t *testing.T) {
	c := metrics.Func("m", "Help.", func(add metrics.Add) { add(1); add(2, "\xff") }, "name")
	requireSamples(t, c, "", `m{name="\"\\xff\""} 2`)
	_, err := metrics.Handler(c, c)
	require.ErrorContains(t, err, "duplicate")
}
