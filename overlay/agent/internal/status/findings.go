package status

import (
	"fmt"
	"maps"
	"slices"

	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// The codes of the findings that follow from the state of source and engine.
const (
	CodeSourceError   = "source-error"
	CodeNodeProblem   = "node-problem"
	codeTargetFailing = "target-failing"
	codeDeletesHeld   = "deletes-held"
	CodeRoundStuck    = "round-stuck"
	CodePartFailed    = "part-failed"
	codeTunnelDown    = "tunnel-down"
	codeUnknown       = "unknown" // an older agent has reported only text
)

// A Level is the effect of a finding. It also names the field of a [Report] that has the finding as text.
type Level string

// These are the levels.
const (
	NotReady   Level = "not-ready" // in Reason
	FromSource Level = "source"
	Warning    Level = "warning"
	Advisory   Level = "advisory" // in Warnings, too
	FromTarget Level = "target"   // failing keys that no warning covers, and held deletes
	Blocker    Level = "blocker"
)

// A Finding is an entry of a [Report].
type Finding struct {
	Level Level `json:"level"`
	reconcile.Finding
}

// Of returns the findings of the levels, in this order.
func (r Report) Of(levels ...Level) (all reconcile.Findings) {
	for _, level := range levels {
		for _, f := range r.Findings {
			if f.Level == level {
				all = append(all, f.Finding)
			}
		}
	}
	return all
}

// Set replaces the findings of a level, and their text. It does not change copies of the report.
func (r *Report) Set(level Level, found reconcile.Findings) {
	r.Findings = slices.DeleteFunc(slices.Clone(r.Findings), func(f Finding) bool { return f.Level == level })
	r.add(level, Shorten(found, &r.Omitted))
	switch level {
	case NotReady:
		r.Ready, r.Reason = len(found) == 0, text.Join(found)
	case FromSource:
		r.Source = r.Of(FromSource).Strings()
	case Warning, Advisory:
		r.Warnings, r.Advisories = r.Of(Warning, Advisory).Strings(), r.Of(Advisory).Strings()
	case Blocker:
		r.Blockers = r.Of(Blocker).Strings()
	}
}

func (r *Report) add(level Level, found reconcile.Findings) {
	for _, f := range found {
		r.Findings = append(r.Findings, Finding{level, f})
	}
}

// upgrade makes findings from the text of an older agent.
func (r *Report) upgrade() {
	if r.Findings != nil {
		return
	}
	add := func(level Level, lines ...string) { r.add(level, text.Lines(codeUnknown, "", lines...)) }
	if r.Reason != "" {
		add(NotReady, r.Reason)
	}
	add(FromSource, r.Source...)
	for _, line := range r.Warnings {
		if !slices.Contains(r.Advisories, line) {
			add(Warning, line)
		}
	}
	add(Advisory, r.Advisories...)
	for _, name := range slices.Sorted(maps.Keys(r.Targets)) {
		t := r.Targets[name]
		for _, key := range slices.Sorted(maps.Keys(t.Failing)) {
			add(FromTarget, fmt.Sprintf("%s %s: %s", name, key, t.Failing[key]))
		}
		r.add(FromTarget, heldDeletes(name, t.Held))
	}
	add(Blocker, r.Blockers...)
}

func heldDeletes(target string, held []string) reconcile.Findings {
	if len(held) == 0 {
		return nil
	}
	return text.Lines(codeDeletesHeld, target,
		fmt.Sprintf("%s: %d deletes are held back, such as %s", target, len(held), held[0]))
}

// failure returns the finding for the error of a target.
func failure(target string, err error) reconcile.Finding {
	return text.Findings(codeTargetFailing, target, err)[0]
}
