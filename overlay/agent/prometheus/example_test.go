package prometheus_test

import (
	"fmt"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/prometheus"
	"github.com/cnikit/cnikit/overlay/metrics"
)

// The page also has the collectors of the program.
func Example() {
	answer := metrics.Func("mynet_answer", "A constant.", func(add metrics.Add) { add(42) })
	config := agent.Config{Features: []agent.Feature{prometheus.Feature(answer)}} // and a backend
	fmt.Println(config.Features[0].Name)
	// Output: metrics
}
