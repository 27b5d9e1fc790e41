package metrics_test

import (
	"fmt"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/metrics"
)

func ExampleNewCollector() {
	status := func() extension.Status { // in an agent: host.Status
		return extension.Status{
			Loads: 3,
			Extensions: []extension.Health{{
				Extension: extension.Extension{Name: "ports", Policy: extension.Always}, Err: extension.ErrUnavailable,
				Prepare: extension.Calls{Count: 2, Failures: 1, Total: 10 * time.Second},
			}},
			Attachments: []extension.AttachmentStatus{{
				State: extension.Degraded, Extensions: []extension.Use{{Name: "ports", State: extension.Cached}},
			}},
		}
	}
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(metrics.NewCollector(status))
	families, err := registry.Gather()
	if err != nil {
		panic(err)
	}
	for _, family := range families {
		for _, m := range family.Metric {
			fmt.Print(family.GetName(), " ")
			for _, label := range m.Label {
				fmt.Print(label.GetValue(), " ")
			}
			fmt.Println(m.Gauge.GetValue() + m.Counter.GetValue() + m.Summary.GetSampleSum())
		}
	}
	// Output:
	// cnikit_extension_attachments degraded 1
	// cnikit_extension_attachments ready 0
	// cnikit_extension_attachments waiting 0
	// cnikit_extension_attachments_broken 0
	// cnikit_extension_call_failures_total ports instrument 0
	// cnikit_extension_call_failures_total ports prepare 1
	// cnikit_extension_call_seconds ports instrument 0
	// cnikit_extension_call_seconds ports prepare 10
	// cnikit_extension_idle ports 0
	// cnikit_extension_loads_total 3
	// cnikit_extension_repairs_total 0
	// cnikit_extension_source_failed 0
	// cnikit_extension_up ports Always 0
	// cnikit_extension_uses ports cached 1
}
