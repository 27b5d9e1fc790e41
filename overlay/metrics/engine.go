package metrics

import (
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/cnikit/cnikit/reconcile"
)

// Engine is the [Collector] of a [reconcile.Engine]. It is safe for concurrent use.
type Engine struct {
	group
	took             prometheus.Histogram
	applied, deleted prometheus.Counter

	mu       sync.Mutex
	failures map[string]int // by target
}

// NewEngine returns a collector that calls status, usually [reconcile.Engine.Status], during scrapes.
func NewEngine(status func() reconcile.Status) *Engine {
	const prefix = "cnikit_reconcile_"
	e := &Engine{
		took: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: prefix + "round_duration_seconds", Help: "Histogram of the rounds by their duration.",
			Buckets: prometheus.ExponentialBuckets(0.001, 4, 8),
		}),
		applied:  counter(prefix+"applied_total", "Keys that were created or changed."),
		deleted:  counter(prefix+"deleted_total", "Keys that were deleted."),
		failures: map[string]int{},
	}
	each := func(name, help string, read func(Add, reconcile.TargetStatus), labels ...string) Collector {
		return Func(prefix+name, help, func(add Add) {
			for _, t := range status().Targets {
				read(add, t)
			}
		}, append([]string{"target"}, labels...)...)
	}
	e.group = group{
		e.took, e.applied, e.deleted,
		each("keys", "Keys by state: desired, observed, failing, or held back from deletion.", addKeys, "state"),
		each("failures_total", "Failed observations and writes.", e.addFailures),
		each("converged", "Whether every desired key has its value.",
			func(add Add, t reconcile.TargetStatus) { add.If(t.Converged, t.Name) }),
		each("drift_repaired_total", "Writes that undid a change by another party.",
			func(add Add, t reconcile.TargetStatus) { add(float64(t.Repaired), t.Name) }),
		each("last_look_timestamp_seconds", "Time of the last complete observation.",
			func(add Add, t reconcile.TargetStatus) { add.Time(t.LastLook, t.Name) }),
	}
	return e
}

// OnRound counts a round; call it from [reconcile.Options].OnRound.
func (e *Engine) OnRound(r reconcile.Round) {
	e.took.Observe(r.Took.Seconds())
	e.applied.Add(float64(r.Applied))
	e.deleted.Add(float64(r.Deleted))
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, failure := range r.Failed {
		e.failures[failure.Target]++
	}
}

func (e *Engine) addFailures(add Add, t reconcile.TargetStatus) {
	e.mu.Lock()
	count := e.failures[t.Name]
	e.mu.Unlock()
	add(float64(count), t.Name)
}

func addKeys(add Add, t reconcile.TargetStatus) {
	add(float64(t.Desired), t.Name, "desired")
	add(float64(t.Observed), t.Name, "observed")
	add(float64(len(t.Failing)), t.Name, "failing")
	add(float64(len(t.Held)), t.Name, "held")
}
