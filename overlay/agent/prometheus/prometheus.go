// Package prometheus is the feature of package agent that serves /metrics on the address of -http.
//
// The page has the metrics of the agent, of its other features, of engine and topology (package overlay/metrics), of
// the process and of the Go runtime. examples/bridge-vxlan/deploy has their list, alerting rules and a dashboard.
package prometheus

import (
	"context"
	"net/http"
	"sync"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/metrics"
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
	handler := sync.OnceValues(func() (http.Handler, error) { // waits for the metrics of later features
		all := append([]metrics.Collector{engine, topology}, more...)
		for _, m := range n.Metrics() {
			all = append(all, metrics.Func(m.Name, m.Help, func(add metrics.Add) { m.Read(add) }, m.Labels...))
		}
		return metrics.Handler(all...)
	})
	serve := func(w http.ResponseWriter, r *http.Request) {
		page, err := handler()
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		page.ServeHTTP(w, r)
	}
	return agent.Hooks{
		Pages: map[string]http.Handler{"GET /metrics": http.HandlerFunc(serve)},
		Run: func(context.Context) error { // makes a name that is invalid or taken a warning
			_, err := handler()
			return err
		},
		OnRound: engine.OnRound, OnChange: topology.OnChange,
		OnSource: func(err error, down bool) {
			if err != nil {
				topology.OnSourceError(err)
			}
			if !down { // after an error of single nodes the source is still up
				topology.OnSourceGood()
			}
		},
	}
}
