package metrics

import (
	"errors"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
)

// NewCollector returns a collector that calls read for each scrape, possibly concurrently. The attachments must have
// different names. An error of read does not fail the scrape: it sets read_failed, so log it in read.
func NewCollector(read func() ([]attach.Status, error)) prometheus.Collector {
	c := &collector{read: read}
	const ofHook = "attachment entrypoint owner hook"
	c.failed = c.define("read_failed", "", "Whether some attachments could not be read.")
	c.generation = c.define("generation", "attachment", "Number of the active generation, or 0.")
	c.generations = c.define("generations", "attachment state", "Loaded generations.")
	c.points = c.define("points", "attachment program state", "Hook points.")
	c.info = c.define("hook_info", ofHook+" kind composition", "A hook of the active generation.")
	c.empty = c.define("slot_empty", ofHook, "Whether a slot is not filled.")
	c.runs = c.define("hook_runs_total", ofHook, "Runs of a hook.")
	c.terminations = c.define("hook_terminations_total", ofHook,
		"Runs that a pre hook ended, or verdicts that a post hook replaced.")
	c.verdicts = c.define("hook_verdicts_total", ofHook+" verdict", "Runs of a hook by its verdict.")
	return c
}

type collector struct {
	read func() ([]attach.Status, error)
	all  []*prometheus.Desc

	failed, generation, generations, points   family
	info, empty, runs, terminations, verdicts family
}

// family is a metric without the values of its labels.
type family struct {
	desc *prometheus.Desc
	typ  prometheus.ValueType
}

func (c *collector) define(name, labels, help string) family {
	f := family{prometheus.NewDesc("cnikit_datapath_"+name, help, strings.Fields(labels), nil), prometheus.GaugeValue}
	if strings.HasSuffix(name, "_total") {
		f.typ = prometheus.CounterValue
	}
	c.all = append(c.all, f.desc)
	return f
}

// sample returns a value of the metric. Names may be any bytes, but labels must be UTF-8, so other names are quoted.
func (f family) sample(value uint64, labels ...string) prometheus.Metric {
	for i, label := range labels {
		if !utf8.ValidString(label) {
			labels[i] = strconv.Quote(label)
		}
	}
	return prometheus.MustNewConstMetric(f.desc, f.typ, float64(value), labels...)
}

func (c *collector) Describe(to chan<- *prometheus.Desc) {
	for _, desc := range c.all {
		to <- desc
	}
}

func (c *collector) Collect(to chan<- prometheus.Metric) {
	all, err := c.read()
	to <- c.failed.sample(oneIf(err != nil))
	for _, s := range all {
		c.collectAttachment(to, s)
		c.collectHooks(to, s)
	}
}

func (c *collector) collectAttachment(to chan<- prometheus.Metric, s attach.Status) {
	to <- c.generation.sample(uint64(s.Generation), s.Name)
	generations := map[attach.State]uint64{}
	for _, g := range s.Generations {
		generations[g.State]++
	}
	for state, n := range generations {
		to <- c.generations.sample(n, s.Name, string(state))
	}
	type group struct{ program, state string }
	points := map[group]uint64{}
	for _, p := range s.Points {
		points[group{p.Program, stateOf(p)}]++
	}
	for g, n := range points {
		to <- c.points.sample(n, s.Name, g.program, g.state)
	}
}

func (c *collector) collectHooks(to chan<- prometheus.Metric, s attach.Status) {
	for _, h := range s.Hooks {
		to <- c.info.sample(1, s.Name, h.Entrypoint, h.Owner, h.Name, h.Kind.String(), h.Composition.String())
		if h.Composition == datapath.Slot {
			to <- c.empty.sample(oneIf(h.Empty), s.Name, h.Entrypoint, h.Owner, h.Name)
		}
	}
	for _, h := range s.Counters {
		to <- c.runs.sample(h.Runs, s.Name, h.Entrypoint, h.Owner, h.Hook)
		to <- c.terminations.sample(h.Terminations, s.Name, h.Entrypoint, h.Owner, h.Hook)
		for verdict, n := range h.Verdicts {
			to <- c.verdicts.sample(n, s.Name, h.Entrypoint, h.Owner, h.Hook, strconv.Itoa(int(verdict)))
		}
		if h.Others > 0 {
			to <- c.verdicts.sample(h.Others, s.Name, h.Entrypoint, h.Owner, h.Hook, "other")
		}
	}
}

func stateOf(p attach.PointStatus) string {
	switch {
	case p.Err == nil:
		return "attached"
	case errors.Is(p.Err, attach.ErrGone):
		return "gone"
	case errors.Is(p.Err, attach.ErrTaken):
		return "taken"
	}
	return "unreadable"
}

func oneIf(condition bool) uint64 {
	if condition {
		return 1
	}
	return 0
}
