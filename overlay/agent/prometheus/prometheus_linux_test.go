package prometheus

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/metrics"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

func TestAFaultyMetricDoesNotHideTheOthers(t *testing.T) {
	cnitest.Need(t)
	one := func(add func(float64, ...string)) { add(1) }
	faulty := agent.Feature{Start: func(*agent.Node) (agent.Hooks, error) {
		return agent.Hooks{Metrics: []agent.Metric{
			{Name: "mine_good", Read: one},
			{Name: "mine_invalid", Labels: []string{"__reserved"}, Read: func(add func(float64, ...string)) { add(1, "") }},
			{Name: "mine_good", Help: "Taken.", Read: one},
			{Name: "mine_without_values", Labels: []string{"rack"}, Read: one},
		}}, nil
	}}
	page := httptest.NewRecorder()
	scrape := agent.Feature{Start: func(n *agent.Node) (agent.Hooks, error) {
		var all []metrics.Collector
		for _, m := range n.Metrics() {
			if strings.HasPrefix(m.Name, "mine") {
				all = append(all, collector(n, m))
			}
		}
		serve(n, all).ServeHTTP(page, httptest.NewRequest(http.MethodGet, "/metrics", nil))
		return agent.Hooks{}, errors.ErrUnsupported // ends the agent before it changes the host
	}}
	backend, err := vxlan.New(vxlan.Config{})
	require.NoError(t, err)
	config := agent.Config{Node: "a", Backend: backend, Features: []agent.Feature{faulty, scrape}}
	require.ErrorIs(t, agent.Run(t.Context(), config), errors.ErrUnsupported)
	require.Equal(t, []string{"\nmine_good 1"}, regexp.MustCompile(`\nmine.*`).FindAllString(page.Body.String(), -1))
}
