package status

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/reconcile"
)

// Facts are what the agent knows when it reports.
type Facts struct {
	Node     string
	Topology overlay.Topology // without peers
	Engine   reconcile.Status
	MTU      int // of pods

	SourceErrors []error
	NotReady     reconcile.Findings // why no conflist could attach pods
	RenderErrors reconcile.Findings // why the agent cannot make a new conflist, while the present one still works

	OldConflist bool // the desired conflist is not yet the one for the node's Pod CIDRs

	Needed   []string          // names of the targets that every pod needs
	Local    []string          // names of the other targets whose failures concern this host
	Attaches func() bool       // reports whether the present state attaches pods, even if an update of it fails
	Explain  func(error) error // adds the fix to the failure of a target
}

// notReady returns the reasons why pods cannot be attached. settled is false while the engine has not yet tried.
func (f Facts) notReady() (reasons reconcile.Findings, settled bool) {
	switch {
	case f.Topology.Self == nil:
		reasons = f.MissingNodeReasons()
		return reasons, len(reasons) > 0
	case len(f.NotReady) > 0:
		return f.NotReady, true
	}
	settled = !f.OldConflist
	for _, target := range f.Engine.Targets {
		switch {
		case !slices.Contains(f.Needed, target.Name) || target.Converged:
		case len(target.Failing) == 0:
			settled = false
		case f.Attaches():
			return nil, true // Failures returns a warning
		default:
			return reconcile.Findings{failure(target.Name, f.Explain(target.Failing[0]))}, true
		}
	}
	return nil, settled
}

// Failures returns a warning for each failing target of this host, as long as pods can be attached. Failures for other
// nodes are in the targets of the report.
func (f Facts) Failures() (found reconcile.Findings) {
	for _, t := range f.Engine.Targets {
		if len(t.Failing) == 0 {
			continue
		}
		if !slices.Contains(f.Local, t.Name) && (!slices.Contains(f.Needed, t.Name) || !f.Attaches()) {
			continue
		}
		for _, failing := range t.Failing {
			err := fmt.Errorf("%s is not as it should be, which may cost packets of pods: %w", t.Name, f.Explain(failing))
			found = append(found, failure(t.Name, err))
		}
	}
	return found
}

// fewReasons is the maximum number of other errors in the reason.
const fewReasons = 3

// MissingNodeReasons returns why the topology lacks the local node, or does not exist. Errors of the source come
// first, because they cause the rest.
func (f Facts) MissingNodeReasons() reconcile.Findings {
	var own, others reconcile.Findings
	lost := false // the node's entry in the topology file cannot be used at all
	for _, err := range f.SourceErrors {
		var entry *file.EntryError
		if errors.As(err, &entry) && entry.Node == f.Node {
			own, lost = append(own, SourceFindings(err)...), lost || !entry.Used
		} else {
			others = append(others, SourceFindings(err)...)
		}
	}
	if lost {
		return own
	}
	var absent reconcile.Findings
	for _, p := range f.Topology.Problems {
		switch {
		case p.Node != f.Node:
		case p.Kind == overlay.NotHere && p.Value == p.Node:
			absent = append(absent, ProblemFinding(p))
		default:
			own = append(own, ProblemFinding(p))
		}
	}
	if len(own) > 0 {
		return own
	}
	return slices.Concat(others[:min(len(others), fewReasons)], absent)
}

// SourceFindings returns the errors of a source as findings.
func SourceFindings(errs ...error) reconcile.Findings {
	return text.Findings(CodeSourceError, "", errs...)
}

// ProblemFinding returns a problem with a node as a finding.
func ProblemFinding(p overlay.Problem) reconcile.Finding {
	return reconcile.Finding{Code: CodeNodeProblem, Subject: p.Node, Message: p.Message}
}

// SourceDown reports whether the errors of a source concern all nodes.
func SourceDown(errs []error) bool {
	var entry *file.EntryError
	return len(errs) > 0 && !errors.As(errs[0], &entry)
}
