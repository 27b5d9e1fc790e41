package status

import (
	"slices"

	"github.com/cnikit/cnikit/reconcile"
)

// Only the agent assigns these levels; package reconcile has those of features and backends.
const (
	NotReady   reconcile.Level = "not-ready" // no pod can be attached
	FromSource reconcile.Level = "source"    // the list of nodes may be outdated
	FromTarget reconcile.Level = "target"    // failing keys that no warning covers, and held deletes
)

// WithLevel returns a copy of the findings with another level.
func WithLevel(level reconcile.Level, found ...reconcile.Finding) (leveled reconcile.Findings) {
	for _, f := range found {
		f.Level = level
		leveled = append(leveled, f)
	}
	return leveled
}

// Select returns the findings of the given levels, in that order.
func Select(all reconcile.Findings, levels ...reconcile.Level) (found reconcile.Findings) {
	for _, level := range levels {
		for _, f := range all {
			if f.Level == level {
				found = append(found, f)
			}
		}
	}
	return found
}

// Harmless reports whether a finding lets the check command pass.
func Harmless(f reconcile.Finding) bool {
	return f.Level == reconcile.Advisory || f.Level == reconcile.Note
}

// withKnownLevels turns any level that package reconcile does not define into a warning. That way a typo hides no
// finding, and a feature cannot make the Node unready, which would evict its pods.
func withKnownLevels(found reconcile.Findings) reconcile.Findings {
	found = slices.Clone(found)
	for i, f := range found {
		if !Harmless(f) && f.Level != reconcile.Blocker {
			found[i].Level = reconcile.Warning
		}
	}
	return found
}
