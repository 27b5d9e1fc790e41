// Package prometheus is the feature of package agent that serves /metrics on the address of -http.
//
// The page has the metrics of the agent, of its other features, of engine and topology (package overlay/metrics), of
// the process and of the Go runtime. examples/bridge-vxlan/deploy has their list, alerting rules and a dashboard.
package prometheus

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/metrics"
	"github.com/cnikit/cnikit/reconcile"
)

// Feature returns the feature, which also exports the given collectors.
func Feature(collectors ...metrics.Collector) agent.Feature {
	return agent.Feature{Name: "metrics", Start: func(n *agent.Node) (agent.Hooks, error) {
		return start(n, collectors), nil
	}}
}

func start(n *agent.Node, more []metrics.Collector) agent.Hooks {
	engine := metrics.NewEngine(n.Engine)
	topology := metrics.NewTopology(func() (overlay.Topology, bool) {
		t := n.Topology()
		t.Problems = n.Problems()
		return t, t.Self != nil || len(t.Peers)+len(t.Problems) > 0
	})

	// Build the handler on first use, so that it includes the metrics of features that start later.
	handler := sync.OnceValue(func() http.Handler {
		all := append([]metrics.Collector{engine, topology}, more...)
		for _, m := range n.Metrics() {
			all = append(all, collector(n, m))
		}
		return serve(n, all)
	})

	return agent.Hooks{
		Pages: map[string]http.Handler{
			"GET /metrics": http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { handler().ServeHTTP(w, r) }),
		},
		Run: func(context.Context) error {
			handler() // warns before the first scrape
			return nil
		},
		OnRound: engine.OnRound, OnChange: topology.OnChange,
		OnSource: func(err error, down bool) {
			if err != nil {
				topology.OnSourceError(err)
			}
			if !down { // an error about individual nodes leaves the source up
				topology.OnSourceGood()
			}
		},
	}
}

// collector adapts an agent metric. It warns of samples with the wrong number of label values, which the library
// would drop silently.
func collector(n *agent.Node, m agent.Metric) metrics.Collector {
	return metrics.Func(m.Name, m.Help, func(add metrics.Add) {
		m.Read(func(value float64, labels ...string) {
			if len(labels) != len(m.Labels) {
				n.Warn(m.Name, reconcile.Finding{
					Code: codes.InvalidMetric, Subject: m.Name,
					Message: fmt.Sprintf("metric %s: a sample does not have one value for each of the labels %q", m.Name, m.Labels),
				})
				return
			}
			add(value, labels...)
		})
	}, m.Labels...)
}

// serve returns the /metrics handler. It omits any collector whose name is invalid or taken, and warns of it.
func serve(n *agent.Node, all []metrics.Collector) (page http.Handler) {
	var valid []metrics.Collector
	var faults error
	for _, c := range all {
		next, err := metrics.Handler(append(valid, c)...)
		if err != nil {
			faults = errors.Join(faults, reconcile.Finding{Code: codes.InvalidMetric, Message: err.Error()})
			continue
		}
		page = next
		valid = append(valid, c)
	}

	n.Warn("names", faults)
	return page
}
