package main

import (
	"errors"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
)

// results are the lines of a run. A later line replaces an earlier one with the same name.
type results struct {
	config  map[string]string
	metrics map[string]map[string]float64 // by benchmark and unit
	missing []error                       // of the metrics that were asked for
}

func parse(output string) *results {
	r := &results{config: map[string]string{}, metrics: map[string]map[string]float64{}}
	result := regexp.MustCompile(`^Benchmark(\S+?)(?:-\d+)?\s+\d+\s+(.*)`)
	for line := range strings.Lines(output) {
		if m := result.FindStringSubmatch(line); m != nil {
			r.metrics[m[1]] = parseMetrics(strings.Fields(m[2]))
			continue
		}

		// The page describes the machine of the full run. A table of instruction counts can be repeated on any other.
		key, value, ok := strings.Cut(line, ": ")
		isLaterCPU := key == "cpu" && r.config[key] != ""
		if ok && !isLaterCPU {
			r.config[key] = strings.TrimSpace(value)
		}
	}
	return r
}

func parseMetrics(fields []string) map[string]float64 {
	metrics := map[string]float64{}
	for ; len(fields) >= 2; fields = fields[2:] {
		if value, err := strconv.ParseFloat(fields[0], 64); err == nil {
			metrics[fields[1]] = value
		}
	}
	return metrics
}

// of returns the metrics of a benchmark, by unit. A missing metric makes [rewrite] fail.
func (r *results) of(benchmark string) func(unit string) float64 {
	return func(unit string) float64 {
		value, ok := r.metrics[benchmark][unit]
		if !ok {
			r.missing = append(r.missing, fmt.Errorf("benchmark %s did not report %q; run it with -v to see whether "+
				"it is skipped", benchmark, unit))
		}
		return value
	}
}

// table is a generated part of the page, between two HTML comments with its name.
type table struct {
	name       string
	benchmarks []benchmark
	rows       func(*results) []row // the first one is the header
}

// row holds strings and float64 values.
type row []any

// rewrite returns the page with new tables.
func rewrite(page string, tables []table, r *results) (string, error) {
	for _, t := range tables {
		begin, end := "<!-- "+t.name+": begin -->\n", "<!-- "+t.name+": end -->"
		before, rest, _ := strings.Cut(page, begin)
		_, after, ok := strings.Cut(rest, end)
		if !ok {
			return "", fmt.Errorf("%s does not have a place for a table; add the lines\n%s%s", pageFile, begin, end)
		}
		page = before + begin + t.markdown(r) + end + after
	}
	return page, errors.Join(r.missing...)
}

// markdown renders the table, followed by the commands that reproduce it.
func (t table) markdown(r *results) string {
	var text strings.Builder
	for i, cells := range t.rows(r) {
		for _, cell := range cells {
			if value, ok := cell.(float64); ok {
				cell = figure(value)
			}
			fmt.Fprintf(&text, "| %s ", cell)
		}
		text.WriteString("|\n")
		if i == 0 {
			text.WriteString(strings.Repeat("|---", len(cells)) + "|\n")
		}
	}

	if len(t.benchmarks) > 0 {
		text.WriteString("\n```sh\n")
		for _, b := range t.benchmarks {
			fmt.Fprintln(&text, b)
		}
		text.WriteString("```\n")
	}
	return text.String()
}

// figure formats a value with three significant digits, or two below 1. It keeps all digits before the point.
func figure(value float64) string {
	size := math.Abs(value)
	decimals := 0
	switch {
	case size == 0:
	case size < 1:
		decimals = 1 - int(math.Floor(math.Log10(size)))
	case size < 100:
		decimals = 2 - int(math.Floor(math.Log10(size)))
	}
	return strconv.FormatFloat(value, 'f', decimals, 64)
}
