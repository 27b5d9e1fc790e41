package metrics_test

import (
	"fmt"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/metrics"
)

func Example() {
	registry := prometheus.NewRegistry()
	registry.MustRegister(metrics.NewCollector(func() ([]attach.Status, error) {
		return []attach.Status{{Name: "eth0", Generation: 3}}, nil // an agent returns attach.List(root)
	}))
	families, err := registry.Gather()
	if err != nil {
		fmt.Println(err)
	}
	for _, f := range families {
		fmt.Println(f.GetName(), f.GetMetric()[0].GetGauge().GetValue())
	}
	// Output:
	// cnikit_datapath_generation 3
	// cnikit_datapath_read_failed 0
}
