package prometheus_test

import (
	"time"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/prometheus"
	"github.com/cnikit/cnikit/overlay/metrics"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// This agent serves a metric of its own on /metrics, along with the built-in ones.
func Example() {
	backend, err := vxlan.New(vxlan.Config{})
	if err != nil {
		panic(err)
	}
	started := time.Now()
	uptime := metrics.Func("mynet_uptime_seconds", "Time since the agent started.", func(add metrics.Add) {
		add(time.Since(started).Seconds())
	})
	agent.Main(agent.Config{
		Program:  "my-agent",
		Backend:  backend,
		Features: []agent.Feature{prometheus.Feature(uptime)},
	})
}
