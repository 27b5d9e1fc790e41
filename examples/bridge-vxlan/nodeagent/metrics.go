package nodeagent

import (
	"net/http"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/metrics"
)

// agentMetrics has the collectors that receive callbacks, and the page with all metrics.
type agentMetrics struct {
	engine   *metrics.Engine
	topology *metrics.Topology
	handler  http.Handler
}

func (a *agent) startMetrics() (err error) {
	a.metrics.engine, a.metrics.topology = metrics.NewEngine(a.engine.Status), metrics.NewTopology(a.wholeTopology)
	a.metrics.handler, err = metrics.Handler(a.collectors()...)
	return err
}

func (a *agent) collectors() []metrics.Collector {
	all := []metrics.Collector{
		a.metrics.engine, a.metrics.topology,
		metrics.Func("cnikit_agent_info", "Always 1.",
			func(add metrics.Add) { add(1, a.opts.node, a.opts.network, shortVersion(a.opts.build)) }, "node", "network", "version"),
		metrics.Func("cnikit_agent_ready", "Whether pods can be attached and /healthz succeeds.",
			func(add metrics.Add) { add.If(a.lastReport().Ready && health(a.engine.Status()) == nil) }),
		metrics.Func("cnikit_agent_warnings", "Faults of this host that the agent does not repair.",
			func(add metrics.Add) { add(float64(len(a.lastReport().Warnings))) }),
		metrics.Func("cnikit_agent_pod_mtu_bytes", "MTU of pods; 0 while it is unknown.",
			func(add metrics.Add) { add(float64(a.lastReport().MTU)) }),
	}
	for _, h := range a.hooks {
		all = append(all, h.collectors...)
	}
	return all
}

// shortVersion returns only the version from the line of the command version.
func shortVersion(build string) string {
	short, _, _ := strings.Cut(strings.TrimPrefix(build, programName+" "), " ")
	return short
}

// wholeTopology returns the topology with the problems of the features.
func (a *agent) wholeTopology() (overlay.Topology, bool) {
	t, known := a.tracker.Topology()
	t.Problems = append(a.featureProblems(), t.Problems...)
	return t, known
}

// noteSource counts an error of the source. After an error of single nodes the source is still up.
func (a *agent) noteSource(err error) {
	if err != nil {
		a.metrics.topology.OnSourceError(err)
	}
	if !a.sourceDown() {
		a.metrics.topology.OnSourceGood()
	}
}

// locked returns a function that reads a metric under a lock.
func locked(mu *sync.Mutex, read func(metrics.Add)) func(metrics.Add) {
	return func(add metrics.Add) {
		mu.Lock()
		defer mu.Unlock()
		read(add)
	}
}
