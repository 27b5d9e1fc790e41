package segments

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/segment"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/reconcile"
)

// maxFindings limits the findings about declarations, because tenants can cause any number of them.
const maxFindings = 20

// review updates the finding about a declaration. It is called with s.mu held.
func (s *Set) review(name string) {
	before := s.flawed[name]
	f := s.flawOf(s.claims.byName[name])
	if f.Code == "" {
		delete(s.flawed, name)
	} else {
		s.flawed[name] = f
	}
	if f != before {
		s.refresh()
	}
}

// flawOf returns the finding about a claim, or the zero value.
func (s *Set) flawOf(c *claim) reconcile.Finding {
	if c == nil {
		return reconcile.Finding{}
	}
	if refused := s.claims.refusal(c); refused != nil {
		return refused.finding(c)
	}

	unknown := func(name string) bool { return name != s.node && !s.nodes.addresses[name].IsValid() }
	i := slices.IndexFunc(c.Nodes, unknown)
	if i < 0 || !s.nodes.self.IsValid() {
		return reconcile.Finding{}
	}
	return reconcile.Finding{
		Level: reconcile.Advisory, Code: codes.SegmentUnknownNode, Subject: c.name,
		Message: fmt.Sprintf("segment %s: node %s is not among the usable nodes", c.label, quote(c.Nodes[i])),
		Fix:     "correct its name, or remove it from the segment",
	}
}

// findings returns the obstacles on this host, and the flaws of the declarations.
func (s *Set) findings() reconcile.Findings {
	s.mu.Lock()
	defer s.mu.Unlock()

	found := slices.Clone(s.obstacles)
	names := slices.Sorted(maps.Keys(s.flawed))
	for _, name := range names[:min(len(names), maxFindings)] {
		found = append(found, s.flawed[name])
	}
	if more := len(names) - maxFindings; more > 0 {
		found[len(found)-1].Message += fmt.Sprintf(" (the status command lists %d more segments with a flaw)", more)
	}
	return found
}

// blockers stops a rollout while the agent cannot close segments, because it would refuse every pod. No single segment
// has that effect.
func (s *Set) blockers() reconcile.Findings {
	if rules := s.rulesStatus(); !rules.LastSuccess.IsZero() && len(rules.Failing) == 0 {
		return nil
	}
	return reconcile.Findings{{
		Level: reconcile.Blocker, Code: codes.TargetFailing, Subject: "segments",
		Message: "the rules that close the segments are not in place",
	}}
}

// phase returns one word for the state of a declared segment on this node. It is called with s.mu held.
func (s *Set) phase(c *claim) string {
	switch {
	case s.claims.refusal(c) != nil:
		return "refused"
	case !c.spans(s.node):
		return "elsewhere"
	case s.unusable(c) != nil:
		return "pending"
	}
	return "up"
}

// tables lists the declared segments, and those that only the kernel has.
func (s *Set) tables() []agent.Table {
	ports := s.kernel.countPorts()
	s.mu.Lock()
	defer s.mu.Unlock()

	var rows [][]string
	add := func(label string, vni int, id segment.ID, phase, reason string) {
		have, bridge := s.present[id], id.Bridge()
		if have.bridge == 0 && ports[id] == 0 {
			bridge = ""
		}
		rows = append(rows, []string{
			strings.Trim(label, `"`), strconv.Itoa(vni), bridge, strconv.Itoa(len(have.floods)), strconv.Itoa(ports[id]),
			phase, reason,
		})
	}

	for name, c := range s.claims.byName {
		reason := s.flawed[name].Code
		if failure := s.present[c.id].failure; failure != nil {
			reason = failure.Error()
		}
		add(c.label, c.VNI, c.id, s.phase(c), reason)
	}
	for id, have := range s.present {
		switch {
		case !s.complete:
			add(have.label, have.vni, id, "kept", codes.ListNotReceived)
		case s.claims.byID[id] == nil:
			add(have.label, have.vni, id, "undeclared", "")
		}
	}

	slices.SortFunc(rows, slices.Compare)
	columns := []string{"SEGMENT", "VNI", "BRIDGE", "PEERS", "PORTS", "STATE", "REASON"}
	return []agent.Table{{Name: "segments", Columns: columns, Rows: rows}}
}

// countSegments reads the metric of the declared segments.
func (s *Set) countSegments(add func(float64, ...string)) {
	counts := map[string]float64{"up": 0, "pending": 0, "elsewhere": 0, "refused": 0}
	s.locked(func() {
		for _, c := range s.claims.byName {
			counts[s.phase(c)]++
		}
	})

	for phase, count := range counts {
		add(count, phase)
	}
}
