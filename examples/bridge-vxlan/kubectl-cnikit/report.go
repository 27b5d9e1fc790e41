package main

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
)

// The levels that this program assigns or tells apart. Any other level of an agent counts as a warning.
const (
	levelNotReady = "not-ready"
	levelWarning  = "warning"
	levelUnknown  = "unknown" // the agent could not be asked
	levelAdvisory = "advisory"
	levelNote     = "note"
)

// A finding is what an agent or Kubernetes says about a node.
type finding struct {
	Level   string `json:"level"`
	Code    string `json:"code"`
	Message string `json:"message"`
	Fix     string `json:"fix,omitempty"`

	tolerated bool // set by the test command if no probe has failed
}

// A severity orders findings, the worst first.
type severity int

const (
	fault severity = iota
	doubt
	warning
	harmless
	noteworthy
)

func (f finding) severity() severity {
	switch {
	case f.Level == levelNote:
		return noteworthy
	case f.Level == levelAdvisory:
		return harmless
	case f.Level == levelUnknown:
		return doubt
	case f.Level != levelNotReady && f.tolerated:
		return warning
	}
	return fault
}

// An instance is a finding on one node.
type instance struct {
	Node string `json:"node"` // empty for a pod that is not scheduled
	finding
}

// A group holds the findings with the same code and severity. It embeds the first as their representative.
type group struct {
	finding
	Nodes     []string   `json:"nodes"`
	Instances []instance `json:"instances"`
}

// levels returns the distinct levels of a group, as in "blocker, warning".
func (g group) levels() string {
	seen := map[string]bool{}
	for _, one := range g.Instances {
		seen[one.Level] = true
	}
	return strings.Join(slices.Sorted(maps.Keys(seen)), ", ")
}

// A report is the result of status or test. Calls of add, skip and miss may be concurrent.
type report struct {
	Result   string   `json:"result"` // healthy, faulty or unknown
	Nodes    []*node  `json:"nodes"`
	Findings []group  `json:"findings"`
	Notes    []group  `json:"notes,omitempty"` // the findings that are not faults
	Skipped  []string `json:"skipped"`
	Untested []string `json:"untested,omitempty"` // by the test command
	Probes   []*probe `json:"probes,omitempty"`
	Suspects []string `json:"suspects,omitempty"` // the nodes that the failed probes have in common

	selected map[string]bool // the names of Nodes

	mu         sync.Mutex
	found      map[instance]bool
	incomplete bool
}

func newReport(nodes []*node) *report {
	r := &report{Nodes: nodes, Skipped: []string{}, selected: map[string]bool{}, found: map[instance]bool{}}
	for _, n := range nodes {
		r.selected[n.Name] = true
	}
	return r
}

func (r *report) add(node string, found ...finding) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, f := range found {
		r.found[instance{node, f}] = true
	}
}

// skip records something that was left out, but that a healthy result does not need.
func (r *report) skip(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.Skipped = append(r.Skipped, fmt.Sprintf(format, args...))
}

// miss notes something that should have been tried, so the result cannot be healthy.
func (r *report) miss(format string, args ...any) {
	r.skip(format, args...)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.incomplete = true
}

// tolerateWarnings keeps the warnings found so far from deciding the result.
func (r *report) tolerateWarnings() {
	found := map[instance]bool{}
	for one := range r.found {
		one.tolerated = true
		found[one] = true
	}
	r.found = found
}

func (r *report) anyProbeFailed() bool { return slices.ContainsFunc(r.Probes, (*probe).failed) }

func (r *report) faultyNodes() map[string]bool {
	faulty := map[string]bool{}
	for one := range r.found {
		if one.severity() < warning && one.Node != "" {
			faulty[one.Node] = true
		}
	}
	return faulty
}

// conclude groups the findings, sets the result, and returns the exit code.
func (r *report) conclude() int {
	r.Findings = []group{}
	r.Notes = nil
	for _, g := range grouped(r.found) {
		if g.Level == levelNote {
			r.Notes = append(r.Notes, g)
		} else {
			r.Findings = append(r.Findings, g)
		}
	}

	worst := harmless
	if len(r.Findings) > 0 {
		worst = r.Findings[0].severity()
	}
	switch {
	case worst == fault || r.anyProbeFailed():
		r.Result = "faulty"
		return exitFault
	case worst == doubt || r.incomplete:
		r.Result = "unknown"
		return exitUnknown
	}
	r.Result = "healthy"
	return exitOK
}

// grouped merges findings by severity and code, so that a fault on many nodes is reported once.
func grouped(found map[instance]bool) []group {
	byCause := func(a, b finding) int {
		return cmp.Or(cmp.Compare(a.severity(), b.severity()), cmp.Compare(a.Code, b.Code))
	}
	sorted := slices.SortedFunc(maps.Keys(found), func(a, b instance) int {
		return cmp.Or(byCause(a.finding, b.finding), cmp.Compare(a.Node, b.Node), cmp.Compare(a.Message, b.Message),
			cmp.Compare(a.Level, b.Level))
	})

	groups := []group{}
	for i, one := range sorted {
		if i == 0 || byCause(sorted[i-1].finding, one.finding) != 0 {
			groups = append(groups, group{finding: one.finding, Nodes: []string{}})
		}
		g := &groups[len(groups)-1]
		isNew := len(g.Nodes) == 0 || sorted[i-1].Node != one.Node
		if isNew && one.Node != "" {
			g.Nodes = append(g.Nodes, one.Node)
		}
		g.Instances = append(g.Instances, one)
	}
	return groups
}
