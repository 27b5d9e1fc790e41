package metrics_test

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"regexp"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/metrics"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// scrape returns the page that Prometheus reads, without help texts and the prefix of the names.
func scrape(t *testing.T, c prometheus.Collector) string {
	t.Helper()
	registry := prometheus.NewPedanticRegistry()
	require.NoError(t, registry.Register(c))
	page := httptest.NewRecorder()
	promhttp.HandlerFor(registry, promhttp.HandlerOpts{}).ServeHTTP(page, httptest.NewRequest(http.MethodGet, "/", nil))
	require.Equal(t, http.StatusOK, page.Code, page.Body.String())
	return regexp.MustCompile(`# HELP .*\n|cnikit_datapath_`).ReplaceAllString(page.Body.String(), "")
}

func TestEveryMetric(t *testing.T) {
	broken := errors.New("broken")
	c := metrics.NewCollector(func() ([]attach.Status, error) {
		return []attach.Status{{Name: "\xff"}, {
			Name: "a", Generation: 7,
			Generations: []attach.GenerationStatus{{State: attach.Retired}, {State: attach.Retired}, {State: attach.Active}},
			Points: []attach.PointStatus{
				{Program: "e"}, {Program: "e"}, {Program: "e", Err: attach.ErrGone}, {Program: "f", Err: attach.ErrTaken},
				{Program: "g", Err: broken},
			},
			Hooks: []attach.HookStatus{{
				HookInfo: datapath.HookInfo{Entrypoint: "e", Owner: "o", Name: "h", Kind: datapath.Pre, Composition: datapath.Slot},
				Empty:    true,
			}},
			Counters: []datapath.HookCounters{{
				Entrypoint: "e", Owner: "o", Hook: "h", Runs: 9, Terminations: 4,
				Verdicts: map[int32]uint64{-1: 5, 2: 3}, Others: 1,
			}},
		}}, broken
	})
	assert.Equal(t, `# TYPE generation gauge
generation{attachment="\"\\xff\""} 0
generation{attachment="a"} 7
# TYPE generations gauge
generations{attachment="a",state="active"} 1
generations{attachment="a",state="retired"} 2
# TYPE hook_info gauge
hook_info{attachment="a",composition="slot",entrypoint="e",hook="h",kind="pre",owner="o"} 1
# TYPE hook_runs_total counter
hook_runs_total{attachment="a",entrypoint="e",hook="h",owner="o"} 9
# TYPE hook_terminations_total counter
hook_terminations_total{attachment="a",entrypoint="e",hook="h",owner="o"} 4
# TYPE hook_verdicts_total counter
hook_verdicts_total{attachment="a",entrypoint="e",hook="h",owner="o",verdict="-1"} 5
hook_verdicts_total{attachment="a",entrypoint="e",hook="h",owner="o",verdict="2"} 3
hook_verdicts_total{attachment="a",entrypoint="e",hook="h",owner="o",verdict="other"} 1
# TYPE points gauge
points{attachment="a",program="e",state="attached"} 2
points{attachment="a",program="e",state="gone"} 1
points{attachment="a",program="f",state="taken"} 1
points{attachment="a",program="g",state="unreadable"} 1
# TYPE read_failed gauge
read_failed 1
# TYPE slot_empty gauge
slot_empty{attachment="a",entrypoint="e",hook="h",owner="o"} 1
`, scrape(t, c))
}

// A ping and its reply pass a hook, and the next scrape has both.
func TestPacketsAreCounted(t *testing.T) {
	testenv.BPF(t)
	testenv.Since(t, 6, 6, "TCX")
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	defer ns.Close()
	spec := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"e": {
		Type: ebpf.SchedCLS, License: "MIT", Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, -1), asm.Return()},
	}}}
	plan, err := datapath.NewPlan(spec, []datapath.Hook{{
		Owner: "o", Name: "h", Entrypoint: "e", Kind: datapath.Pre, Collection: spec, Program: "e",
	}}, datapath.Options{Counters: true})
	require.NoError(t, err)
	a, err := attach.OpenTemporary()
	require.NoError(t, err)
	defer a.Close()
	_, err = a.Apply(plan, attach.Points{attach.TCX{Interface: 1, NetNS: ns.Path()}: "e"})
	require.NoError(t, err)
	c := metrics.NewCollector(func() ([]attach.Status, error) {
		s, err := a.Status()
		return []attach.Status{s}, err
	})
	assert.Regexp(t, `hook_runs_total\S+ 0\n`, scrape(t, c))
	_, err = ns.Ping(t.Context(), cnitest.Ping{To: netip.MustParseAddr("127.0.0.1"), Timeout: time.Minute})
	require.NoError(t, err)
	assert.Regexp(t, `(?s)hook_runs_total\S+ 2\n.*state="attached"} 1\n.*read_failed 0\n`, scrape(t, c))
}
