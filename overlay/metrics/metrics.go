package metrics

import (
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/cnikit/cnikit/reconcile"
)

// A Collector is a source of metrics.
type Collector = prometheus.Collector

// Handler serves the metrics of the collectors, of the process and of the Go runtime. A metric that fails does not hide
// the others. Handler fails if a name is invalid or taken.
func Handler(all ...Collector) (http.Handler, error) {
	registry := prometheus.NewRegistry()
	standard := group{collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{})}
	for _, c := range append(standard, all...) {
		if err := registry.Register(c); err != nil {
			return nil, fmt.Errorf("register metrics: %w", err)
		}
	}

	return promhttp.HandlerFor(registry,
		promhttp.HandlerOpts{ErrorHandling: promhttp.ContinueOnError, Registry: registry}), nil
}

// Add adds a sample to a scrape, with one value for each label of the metric.
type Add func(value float64, labels ...string)

// If adds 1 for true and 0 for false.
func (add Add) If(condition bool, labels ...string) {
	value := 0.0
	if condition {
		value = 1
	}
	add(value, labels...)
}

// Time adds a time in seconds since 1970, unless it is zero.
func (add Add) Time(t time.Time, labels ...string) {
	if !t.IsZero() {
		add(float64(t.UnixMilli())/1000, labels...)
	}
}

// Func returns a metric that calls read for each scrape, perhaps concurrently. It is a counter if the name ends in
// _total, and otherwise a gauge.
func Func(name, help string, read func(Add), labels ...string) Collector {
	f := &family{desc: prometheus.NewDesc(name, help, labels, nil), kind: prometheus.GaugeValue, read: read}
	if strings.HasSuffix(name, "_total") {
		f.kind = prometheus.CounterValue
	}
	return f
}

// A family collects one Prometheus metric family, whose samples are read at each scrape.
type family struct {
	desc *prometheus.Desc
	kind prometheus.ValueType
	read func(Add)
}

func (f *family) Describe(to chan<- *prometheus.Desc) { to <- f.desc }

// Collect implements [prometheus.Collector]. It quotes label values that are not UTF-8, which Prometheus rejects.
func (f *family) Collect(to chan<- prometheus.Metric) {
	f.read(func(value float64, labels ...string) {
		valid := make([]string, len(labels))
		for i, label := range labels {
			valid[i] = label
			if !utf8.ValidString(label) {
				valid[i] = strconv.Quote(label)
			}
		}

		sample, err := prometheus.NewConstMetric(f.desc, f.kind, value, valid...)
		if err != nil {
			sample = prometheus.NewInvalidMetric(f.desc, err)
		}
		to <- sample
	})
}

// A group is several collectors as one.
type group []Collector

// Describe implements [Collector].
func (g group) Describe(to chan<- *prometheus.Desc) {
	for _, c := range g {
		c.Describe(to)
	}
}

// Collect implements [Collector].
func (g group) Collect(to chan<- prometheus.Metric) {
	for _, c := range g {
		c.Collect(to)
	}
}

func counter(name, help string) prometheus.Counter {
	return prometheus.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
}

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
			Name: prefix + "round_duration_seconds", Help: "Duration of reconciliation rounds, as a histogram.",
			Buckets: prometheus.ExponentialBuckets(0.001, 4, 8),
		}),
		applied:  counter(prefix+"applied_total", "Objects, such as routes, that were created or changed."),
		deleted:  counter(prefix+"deleted_total", "Objects, such as routes, that were deleted."),
		failures: map[string]int{},
	}

	// each defines a metric that is read for every target, whose name is its first label.
	each := func(name, help string, read func(Add, reconcile.TargetStatus), labels ...string) Collector {
		return Func(prefix+name, help, func(add Add) {
			for _, t := range status().Targets {
				read(add, t)
			}
		}, append([]string{"target"}, labels...)...)
	}

	e.group = group{
		e.took, e.applied, e.deleted,
		each("keys", "Objects, such as routes, by state: desired, observed, failing, or held back from deletion.",
			addKeys, "state"),
		each("failures_total", "Failed attempts to read or write a target's state.", e.addFailures),
		each("converged", "Whether all objects of a target, such as routes, are in their desired state.",
			func(add Add, t reconcile.TargetStatus) { add.If(t.Converged, t.Name) }),
		each("drift_repaired_total", "Writes that undid a change by another party.",
			func(add Add, t reconcile.TargetStatus) { add(float64(t.Repaired), t.Name) }),
		each("last_look_timestamp_seconds", "Time when a target's state was last read completely.",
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
