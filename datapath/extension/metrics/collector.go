package metrics

import (
	"strconv"
	"unicode/utf8"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/cnikit/cnikit/datapath/extension"
)

// NewCollector returns a collector that calls status for each scrape, possibly concurrently.
func NewCollector(status func() extension.Status) prometheus.Collector {
	c := &collector{status: status}
	c.sourceFailed = c.define("source_failed", "Whether a list of extensions or the host's directory cannot be read.")
	c.repairs = c.define("repairs_total", "Hook points and directories of pins that the host has repaired.")
	c.broken = c.define("attachments_broken", "Attachments with hook points or pins that the host cannot repair.")
	c.idle = c.define("idle", "Whether an extension with the policy Always is without any hook.", "extension")
	c.loads = c.define("loads_total", "Collections that the host has passed to the verifier.")
	c.attachments = c.define("attachments", "Attachments of the host.", "state")
	c.up = c.define("up", "Whether the host can call an extension.", "extension", "policy")
	c.uses = c.define("uses", "Attachments by the state of an extension in them.", "extension", "state")
	c.seconds = c.define("call_seconds", "Duration of the calls to an extension.", "extension", "phase")
	c.failures = c.define("call_failures_total", "Calls to an extension that failed.", "extension", "phase")
	return c
}

type collector struct {
	status func() extension.Status
	all    []*prometheus.Desc

	sourceFailed, loads, repairs, attachments, broken, up, idle, uses, seconds, failures *prometheus.Desc
}

func (c *collector) define(name, help string, labels ...string) *prometheus.Desc {
	desc := prometheus.NewDesc("cnikit_extension_"+name, help, labels, nil)
	c.all = append(c.all, desc)
	return desc
}

func (c *collector) Describe(to chan<- *prometheus.Desc) {
	for _, desc := range c.all {
		to <- desc
	}
}

func (c *collector) Collect(to chan<- prometheus.Metric) {
	s := c.status()
	to <- gauge(c.sourceFailed, oneIf(s.Err != nil))
	to <- prometheus.MustNewConstMetric(c.loads, prometheus.CounterValue, float64(s.Loads))
	to <- prometheus.MustNewConstMetric(c.repairs, prometheus.CounterValue, float64(s.Repairs))
	broken := 0
	attachments := map[extension.State]int{extension.Ready: 0, extension.Degraded: 0, extension.Waiting: 0}
	uses := map[extension.Use]int{}
	for _, a := range s.Attachments {
		attachments[a.State]++
		broken += oneIf(a.Lost != nil)
		for _, u := range a.Extensions {
			uses[extension.Use{Name: u.Name, State: u.State}]++
		}
	}
	to <- gauge(c.broken, broken)
	for state, n := range attachments {
		to <- gauge(c.attachments, n, string(state))
	}
	for u, n := range uses {
		to <- gauge(c.uses, n, label(u.Name), string(u.State))
	}
	for _, e := range s.Extensions {
		to <- gauge(c.up, oneIf(e.Err == nil), label(e.Name), label(string(e.Policy)))
		to <- gauge(c.idle, oneIf(e.Idle), label(e.Name))
		for phase, calls := range map[string]extension.Calls{"prepare": e.Prepare, "instrument": e.Instrument} {
			to <- prometheus.MustNewConstSummary(c.seconds, calls.Count, calls.Total.Seconds(), nil, label(e.Name), phase)
			to <- prometheus.MustNewConstMetric(c.failures, prometheus.CounterValue,
				float64(calls.Failures), label(e.Name), phase)
		}
	}
}

func gauge(desc *prometheus.Desc, value int, labels ...string) prometheus.Metric {
	return prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, float64(value), labels...)
}

// label quotes a name that is not UTF-8, such as the name of a directory.
func label(name string) string {
	if !utf8.ValidString(name) {
		return strconv.Quote(name)
	}
	return name
}

func oneIf(condition bool) int {
	if condition {
		return 1
	}
	return 0
}
