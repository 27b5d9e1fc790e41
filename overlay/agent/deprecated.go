package agent

import (
	"slices"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// adaptHooks converts a feature's deprecated hooks, so that the rest of the agent sees only findings with levels.
func adaptHooks(h Hooks, node *Node) startedFeature {
	fromText := func(level reconcile.Level, code string, hook func() []string) reconcile.Findings {
		return status.WithLevel(level, text.Lines(code, node.name, call(hook)...)...)
	}

	adapted := startedFeature{Hooks: h, node: node}
	adapted.Findings = func() reconcile.Findings {
		return slices.Concat(
			call(h.Findings),
			fromText(reconcile.Warning, codes.Feature, h.Warnings),
			status.WithLevel(reconcile.Advisory, call(h.MinorFindings)...),
			fromText(reconcile.Advisory, codes.Feature, h.Advisories),
		)
	}
	adapted.statusFindings = func(ready bool) reconcile.Findings {
		notes := fromText(reconcile.Note, codes.FeatureNote, h.Notes)
		if !ready {
			return notes
		}
		return append(notes, fromText(reconcile.Blocker, codes.RolloutBlocked, h.Blockers)...)
	}
	return adapted
}

// statusFindings calls the deprecated Notes and, on a ready node, Blockers. Their features need not call
// [Node.Refresh], so each status asks them again.
func (a *agent) statusFindings(ready bool) (found reconcile.Findings) {
	for _, h := range a.hooks {
		found = append(found, h.statusFindings(ready)...)
	}
	return found
}
