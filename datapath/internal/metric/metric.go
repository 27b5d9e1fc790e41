// Package metric holds the code that datapath's Prometheus collectors share.
package metric

import (
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/prometheus/client_golang/prometheus"
)

// A Set has the metrics of a collector, which embeds it.
type Set struct {
	Prefix string
	all    []*prometheus.Desc
}

// A Family is a metric without its label values.
type Family struct {
	Desc *prometheus.Desc
	typ  prometheus.ValueType
}

// Define adds a gauge, or a counter if the name ends in "_total". Spaces separate the labels.
func (s *Set) Define(name, labels, help string) Family {
	desc := prometheus.NewDesc(s.Prefix+name, help, strings.Fields(labels), nil)
	f := Family{Desc: desc, typ: prometheus.GaugeValue}
	if strings.HasSuffix(name, "_total") {
		f.typ = prometheus.CounterValue
	}

	s.all = append(s.all, f.Desc)
	return f
}

// Describe implements [prometheus.Collector].
func (s *Set) Describe(to chan<- *prometheus.Desc) {
	for _, desc := range s.all {
		to <- desc
	}
}

// Sample returns a value of the metric.
func (f Family) Sample(value uint64, labels ...string) prometheus.Metric {
	for i := range labels {
		labels[i] = Label(labels[i])
	}
	return prometheus.MustNewConstMetric(f.Desc, f.typ, float64(value), labels...)
}

// Label quotes a name that is not UTF-8. Names may be any bytes, but labels may not.
func Label(name string) string {
	if !utf8.ValidString(name) {
		return strconv.Quote(name)
	}
	return name
}

// OneIf returns 1 for true and 0 for false.
func OneIf(condition bool) uint64 {
	if condition {
		return 1
	}
	return 0
}
