package status

import (
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/reconcile"
)

// probation is how long after its first clean report an agent still gets the blame for a fault of the host. It matches
// the chart's minReadySeconds, after which the rollout has moved on.
const probation = 5 * time.Second

// Excuses tells the blockers that this agent may have caused from the faults that befell the host later. The latter
// must not stall a harmless upgrade, or make so many agents unready that Kubernetes replaces them all at once.
// The zero value is ready for use.
type Excuses struct {
	passed    time.Time          // of the first report without blockers
	inherited reconcile.Findings // excused by earlier agents
	started   bool
}

// SetBlockers gives r the blockers that have no excuse. It records the others for the next agent, and they remain
// warnings. before is the last report, perhaps an earlier agent's, or nil.
func (e *Excuses) SetBlockers(r, before *Report, blockers reconcile.Findings) {
	if !e.started && before != nil {
		e.inherited = before.Excused
	}
	e.started = true

	proven := !e.passed.IsZero() && time.Since(e.passed) >= probation
	var blamed, excused reconcile.Findings
	for _, f := range blockers {
		if isOfHost(f) && (proven || slices.Contains(e.inherited, f)) {
			excused = append(excused, f)
		} else {
			blamed = append(blamed, f)
		}
	}

	clean := r.Ready && !r.Inherited && len(blamed) == 0
	switch {
	case !clean && !proven:
		e.passed = time.Time{}
		excused = e.inherited // a starting agent has not seen all faults yet
	case e.passed.IsZero():
		e.passed = time.Now()
	}

	r.Excused = excused
	r.Set(reconcile.Blocker, blamed)
}

// isOfHost reports whether a blocker can arise without a change of the agent, and says nothing about its health.
func isOfHost(f reconcile.Finding) bool {
	switch f.Code {
	case codes.PluginMissing, codes.PluginUnavailable, codes.LoopbackMissing, codes.BridgeInUse, codes.BrNetfilterMissing:
		return true
	}
	return false
}
