package status

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/reconcile"
)

// Facts are what the agent knows when it reports.
type Facts struct {
	Node     string
	Topology overlay.Topology // without peers
	Engine   reconcile.Status
	MTU      int // of pods

	Trouble []error // current errors of the source
	Unfit   string  // why a conflist cannot attach pods
	Flaw    string  // why the agent cannot make a new conflist, while the present one still works

	OldConflist bool // the desired conflist is not yet the one for the node's Pod CIDRs

	Needed   []string          // names of the targets that every pod needs
	Local    []string          // names of the other targets whose failures concern this host
	Attaches func() bool       // reports whether the present state attaches pods, even if an update of it fails
	Explain  func(error) error // adds the way out to the failure of a target
}

// unready returns the reason why pods cannot be attached, or "". settled is false while the engine has not yet tried.
func (f Facts) unready() (reason string, settled bool) {
	switch {
	case f.Topology.Self == nil:
		reason = f.Homeless()
		return reason, reason != ""
	case f.Unfit != "":
		return f.Unfit, true
	}
	settled = !f.OldConflist
	for _, target := range f.Engine.Targets {
		switch {
		case !slices.Contains(f.Needed, target.Name) || target.Converged:
		case len(target.Failing) == 0:
			settled = false
		case f.Attaches():
			return "", true // Failures returns a warning
		default:
			return f.Explain(target.Failing[0]).Error(), true
		}
	}
	return "", settled
}

// Failures returns a warning for each failing target of this host, as long as pods can be attached. Failures for other
// nodes are in the targets of the report.
func (f Facts) Failures() (found []string) {
	for _, t := range f.Engine.Targets {
		if len(t.Failing) == 0 {
			continue
		}
		if !slices.Contains(f.Local, t.Name) && (!slices.Contains(f.Needed, t.Name) || !f.Attaches()) {
			continue
		}
		for _, failing := range t.Failing {
			found = append(found, fmt.Sprintf("%s is not as it should be, which may cost packets of pods: %v",
				t.Name, f.Explain(failing)))
		}
	}
	return found
}

// fewReasons is the maximum number of other errors in the reason.
const fewReasons = 3

// Homeless returns the reason why the topology lacks the local node, or does not exist. Errors of the source come
// first, because they cause the rest.
func (f Facts) Homeless() string {
	own, others, lost := f.ownTrouble()
	if lost {
		return strings.Join(own, "; ")
	}
	absent, known := []string{}, []string{}
	for _, p := range f.Topology.Problems {
		switch {
		case p.Node != f.Node:
		case p.Kind == overlay.NotHere && p.Value == p.Node:
			absent = append(absent, p.Message)
		default:
			known = append(known, p.Message)
		}
	}
	reasons := slices.Concat(own, known)
	if len(reasons) == 0 {
		reasons = slices.Concat(others[:min(len(others), fewReasons)], absent)
	}
	return strings.Join(reasons, "; ")
}

// ownTrouble returns the errors of the local node's entry in the topology file, and the other
// errors of the source. lost reports that the entry cannot be used at all.
func (f Facts) ownTrouble() (own, others []string, lost bool) {
	for _, err := range f.Trouble {
		var entry *file.EntryError
		if errors.As(err, &entry) && entry.Node == f.Node {
			own, lost = append(own, err.Error()), lost || !entry.Used
			continue
		}
		others = append(others, err.Error())
	}
	return own, others, lost
}

// SourceDown reports whether the errors of a source concern all nodes.
func SourceDown(trouble []error) bool {
	var entry *file.EntryError
	return len(trouble) > 0 && !errors.As(trouble[0], &entry)
}

func stale(t overlay.Topology) bool {
	return slices.ContainsFunc(t.Problems, func(p overlay.Problem) bool { return p.Kind == overlay.Stale })
}
