package metrics

import (
	"errors"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/internal/metric"
)

// NewCollector returns a collector that calls read for each scrape, possibly concurrently. The attachments must have
// different names. An error from read does not fail the scrape: it only sets read_failed, so log it in read.
func NewCollector(read func() ([]attach.Status, error)) prometheus.Collector {
	c := &collector{Set: metric.Set{Prefix: "cnikit_datapath_"}, read: read}

	c.failed = c.Define("read_failed", "", "Whether some attachments could not be read.")
	c.generation = c.Define("generation", "attachment", "Number of the active generation, or 0.")
	c.generations = c.Define("generations", "attachment state", "Loaded generations.")
	c.points = c.Define("points", "attachment program state", "Hook points.")

	const ofHook = "attachment entrypoint owner hook"
	c.info = c.Define("hook_info", ofHook+" kind composition", "A hook of the active generation.")
	c.empty = c.Define("slot_empty", ofHook, "Whether a slot is not filled.")
	c.runs = c.Define("hook_runs_total", ofHook, "Runs of a hook.")
	c.terminations = c.Define("hook_terminations_total", ofHook,
		"Runs that a pre hook terminated early, or verdicts that a post hook replaced.")
	c.verdicts = c.Define("hook_verdicts_total", ofHook+" verdict", "Runs of a hook by its verdict.")
	return c
}

type collector struct {
	metric.Set
	read func() ([]attach.Status, error)

	failed, generation, generations, points   metric.Family
	info, empty, runs, terminations, verdicts metric.Family
}

func (c *collector) Collect(to chan<- prometheus.Metric) {
	all, err := c.read()
	to <- c.failed.Sample(metric.OneIf(err != nil))

	for _, s := range all {
		c.collectAttachment(to, s)
		c.collectHooks(to, s)
	}
}

func (c *collector) collectAttachment(to chan<- prometheus.Metric, s attach.Status) {
	to <- c.generation.Sample(uint64(s.Generation), s.Name)

	generations := map[attach.State]uint64{}
	for _, g := range s.Generations {
		generations[g.State]++
	}
	for state, n := range generations {
		to <- c.generations.Sample(n, s.Name, string(state))
	}

	type group struct{ program, state string }
	points := map[group]uint64{}
	for _, p := range s.Points {
		points[group{p.Program, stateOf(p)}]++
	}
	for g, n := range points {
		to <- c.points.Sample(n, s.Name, g.program, g.state)
	}
}

func (c *collector) collectHooks(to chan<- prometheus.Metric, s attach.Status) {
	for _, h := range s.Hooks {
		to <- c.info.Sample(1, s.Name, h.Entrypoint, h.Owner, h.Name, h.Kind.String(), h.Composition.String())
		if h.Composition == datapath.Slot {
			to <- c.empty.Sample(metric.OneIf(h.Empty), s.Name, h.Entrypoint, h.Owner, h.Name)
		}
	}

	for _, h := range s.Counters {
		to <- c.runs.Sample(h.Runs, s.Name, h.Entrypoint, h.Owner, h.Hook)
		to <- c.terminations.Sample(h.Terminations, s.Name, h.Entrypoint, h.Owner, h.Hook)
		for verdict, n := range h.Verdicts {
			to <- c.verdicts.Sample(n, s.Name, h.Entrypoint, h.Owner, h.Hook, strconv.Itoa(int(verdict)))
		}
		if h.Others > 0 {
			to <- c.verdicts.Sample(h.Others, s.Name, h.Entrypoint, h.Owner, h.Hook, "other")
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
