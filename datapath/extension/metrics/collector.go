package metrics

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/internal/metric"
)

// NewCollector returns a collector that calls status for each scrape, possibly concurrently.
func NewCollector(status func() extension.Status) prometheus.Collector {
	c := &collector{Set: metric.Set{Prefix: "cnikit_extension_"}, status: status}
	c.sourceFailed = c.Define("source_failed", "", "Whether a list of extensions or the host's directory cannot be read.")
	c.repairs = c.Define("repairs_total", "", "Hook points and pin directories that were repaired.")
	c.broken = c.Define("attachments_broken", "", "Attachments with hook points or pins that cannot be repaired.")
	c.idle = c.Define("idle", "extension", "Whether an extension with the policy Always has no hooks attached.")
	c.loads = c.Define("loads_total", "", "eBPF collections that were passed to the verifier.")
	c.attachments = c.Define("attachments", "state", "Attachments of the host.")
	c.up = c.Define("up", "extension policy", "Whether the host can call an extension.")
	c.uses = c.Define("uses", "extension state", "Attachments by the state of an extension in them.")
	c.seconds = c.Define("call_seconds", "extension phase", "Duration of the calls to an extension.")
	c.failures = c.Define("call_failures_total", "extension phase", "Calls to an extension that failed.")
	return c
}

type collector struct {
	metric.Set
	status func() extension.Status

	sourceFailed, loads, repairs, attachments, broken, up, idle, uses, seconds, failures metric.Family
}

func (c *collector) Collect(to chan<- prometheus.Metric) {
	s := c.status()
	to <- c.sourceFailed.Sample(metric.OneIf(s.Err != nil))
	to <- c.loads.Sample(s.Loads)
	to <- c.repairs.Sample(s.Repairs)

	var broken uint64
	attachments := map[extension.State]uint64{extension.Ready: 0, extension.Degraded: 0, extension.Waiting: 0}
	uses := map[extension.Use]uint64{}
	for _, a := range s.Attachments {
		attachments[a.State]++
		broken += metric.OneIf(a.Lost != nil)
		for _, u := range a.Extensions {
			uses[extension.Use{Name: u.Name, State: u.State}]++
		}
	}

	to <- c.broken.Sample(broken)
	for state, n := range attachments {
		to <- c.attachments.Sample(n, string(state))
	}
	for u, n := range uses {
		to <- c.uses.Sample(n, u.Name, string(u.State))
	}

	for _, e := range s.Extensions {
		to <- c.up.Sample(metric.OneIf(e.Err == nil), e.Name, string(e.Policy))
		to <- c.idle.Sample(metric.OneIf(e.Idle), e.Name)
		for phase, calls := range map[string]extension.Calls{"prepare": e.Prepare, "instrument": e.Instrument} {
			to <- prometheus.MustNewConstSummary(c.seconds.Desc, calls.Count, calls.Total.Seconds(), nil,
				metric.Label(e.Name), phase)
			to <- c.failures.Sample(calls.Failures, e.Name, phase)
		}
	}
}
