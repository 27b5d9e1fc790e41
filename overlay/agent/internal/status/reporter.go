package status

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"path/filepath"
	"reflect"
	"slices"
	"sync/atomic"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/opaque"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/reconcile"
)

// A Reporter turns facts into reports, and keeps the status file and the log. Only [Reporter.Last] may be called
// concurrently.
type Reporter struct {
	Node, Device string
	NoBridgeFor  string                             // see [Report]
	Path         string                             // of the status file
	File         opaque.Table[string, install.File] // the target of Path; nil: no status file
	Log          *slog.Logger

	// Share may add to each report, even an unchanged one. before is the last report, perhaps an earlier agent's, or nil.
	Share func(r, before *Report)

	Excuses Excuses // for Share

	last      atomic.Pointer[Report]
	earlier   *Report         // of an earlier agent, until newer data arrives; nil: absent, or not ready
	converged map[string]bool // targets that the reports show as converged

	confirmed string        // the name of socket
	socket    *net.UnixConn // nil: not bound

	found reconcile.Findings // of the host, the backend and the features
}

// Inherit reads the report of an earlier agent, and returns its Pod CIDRs if the node was ready.
func (r *Reporter) Inherit() []netip.Prefix {
	if r.File == nil {
		return nil
	}

	report, err := Read(r.Path)
	if err != nil || !report.Ready {
		return nil
	}
	r.earlier = &report
	return report.PodCIDRs
}

// Last returns the last report, and false before the first one.
func (r *Reporter) Last() (Report, bool) {
	if last := r.last.Load(); last != nil {
		return *last, true
	}
	return Report{Version: version, Node: r.Node, Reason: "the agent has just started"}, false
}

// SetFindings sets the findings of the next reports. It logs each one when it appears and when it ends.
func (r *Reporter) SetFindings(found reconcile.Findings) {
	before := r.found
	r.found = withKnownLevels(found)

	for _, f := range r.found {
		switch {
		case slices.Contains(before, f):
		case f.Level == reconcile.Blocker: // publish logs it, once the node is ready
		case f.Level == reconcile.Note:
			r.Log.Info("for your information", logAttrs(f)...)
		default:
			r.Log.Warn("this host needs attention", logAttrs(f)...)
		}
	}

	for _, f := range Select(before, reconcile.Warning, reconcile.Advisory, reconcile.Note) {
		if !slices.Contains(r.found, f) {
			r.Log.Info("finding resolved", logAttrs(f)...)
		}
	}
}

// Findings returns the last value of [Reporter.SetFindings].
func (r *Reporter) Findings() reconcile.Findings { return r.found }

// logAttrs describes a finding. The key of its level is "finding", because slog has taken "level".
func logAttrs(f reconcile.Finding) []any {
	return []any{"reason", f.Error(), "code", f.Code, "finding", f.Level.String()}
}

// Update publishes a report. It does not publish faults that the current round may still repair, so that a restart
// does not look like an outage.
func (r *Reporter) Update(f Facts) {
	reasons, settled := f.notReady()
	before := cmp.Or(r.last.Load(), r.earlier)
	switch {
	case r.earlier != nil && (f.Topology.Self == nil || !settled):
		r.publish(r.inherited(f), before)
	case settled:
		r.earlier = nil
		r.publish(r.report(f, reasons), before)
	}
}

// report builds the node's status. reasons say why the node is not ready, and are empty if it is.
func (r *Reporter) report(f Facts, reasons reconcile.Findings) Report {
	current := Report{Node: r.Node, MTU: f.MTU, Device: r.Device}
	if self := f.Topology.Self; self != nil {
		current.PodCIDRs, current.PodCIDRsFor = self.PodCIDRs, f.PodCIDRsFor
		current.Subnets = f.Subnets
	}
	current.Set(NotReady, slices.Concat(reasons, f.Stuck))
	current.TryAdd = len(reasons) == 0 && len(f.Stuck) > 0 && f.StuckForOne
	current.addSource(f)

	warnings := Select(r.found, reconcile.Warning)
	if current.Ready {
		warnings = slices.Concat(f.RenderErrors, warnings)
	}
	current.Set(reconcile.Warning, warnings)
	current.Set(reconcile.Advisory, Select(r.found, reconcile.Advisory))

	r.addTargets(&current, f.Engine)
	return current
}

// inherited returns the report of an earlier agent. It stays valid while this agent lacks newer data of the node and
// the tunnel exists. So a source that is down, or has lost the node, does as little harm at the start as later.
func (r *Reporter) inherited(f Facts) Report {
	current := *r.earlier
	current.Node = r.Node
	current.Inherited = true
	current.Omitted = 0
	current.addSource(f)
	current.Set(reconcile.Advisory, Select(r.found, reconcile.Advisory))

	// If the name of the device has changed, the earlier device works until the new one exists.
	if gone := host.DeviceGone(r.Device); gone != "" && host.DeviceGone(cmp.Or(current.Device, r.Device)) != "" {
		current.Set(NotReady, append(text.Lines(codes.TunnelDown, r.Device, gone), current.Of(FromSource)...))
		r.earlier = nil
	}
	return current
}

// addSource adds the errors of the source and the problems of its nodes.
func (r *Report) addSource(f Facts) {
	r.Stale = slices.ContainsFunc(f.Topology.Problems, func(p overlay.Problem) bool { return p.Kind == overlay.Stale })
	r.Set(FromSource, SourceFindings(f.SourceErrors...))
	r.Problems = append([]overlay.Problem{}, Shorten(f.Topology.Problems, &r.Omitted)...)
}

// addTargets adds the state of each target except the status file, whose content must not depend on its own write.
func (r *Reporter) addTargets(current *Report, s reconcile.Status) {
	if r.converged == nil {
		r.converged = map[string]bool{}
	}

	warnings := current.Of(reconcile.Warning, reconcile.Advisory)
	current.Targets = make(map[string]Target, len(s.Targets))
	for _, t := range s.Targets {
		if r.File != nil && t.Name == r.File.Name() {
			continue
		}

		// A change that the next round will apply is not worth two writes of the file. So a target stays converged
		// unless it fails, or depends on one that has not converged.
		untroubled := len(t.Failing)+len(t.Waiting) == 0
		r.converged[t.Name] = t.Converged || (r.converged[t.Name] && untroubled)

		one := Target{Converged: r.converged[t.Name], Held: Shorten(t.Held, &current.Omitted)}
		for _, e := range Shorten(t.Failing, &current.Omitted) {
			if one.Failing == nil {
				one.Failing = map[string]string{}
			}
			one.Failing[e.Key] = e.Err.Error()
			found := failure(t.Name, fmt.Errorf("%s %s: %w", t.Name, e.Key, e.Err))
			covers := func(w reconcile.Finding) bool { return w.Subject == t.Name || text.SameCause(w, found) }
			if !slices.ContainsFunc(warnings, covers) {
				current.add(FromTarget, reconcile.Findings{found})
			}
		}

		current.add(FromTarget, heldDeletes(t.Name, one.Held))
		current.Targets[t.Name] = one
	}
}

// publish shares a report, logs a change of readiness, and sets the status file's desired content.
func (r *Reporter) publish(current Report, before *Report) {
	current.Version = version
	current.NoBridgeFor = r.NoBridgeFor
	r.confirm(&current)
	r.Share(&current, before)
	last := r.last.Swap(&current)

	switch { // log it too, because the status file is hard to reach in a cluster
	case last != nil && last.Ready == current.Ready && last.Reason == current.Reason &&
		slices.Equal(last.Blockers, current.Blockers):
	case current.Ready && len(current.Blockers) > 0: // normal during a start; a fault has a warning of its own
		for _, f := range current.Of(reconcile.Blocker) {
			r.Log.Info("this agent is blocking the rollout", logAttrs(f)...)
		}
	case current.Ready:
		r.Log.Info("ready: pods can be attached")
	default:
		for _, f := range current.Of(NotReady) {
			r.Log.Warn("not ready", logAttrs(f)...)
		}
	}

	if r.File == nil || reflect.DeepEqual(last, &current) { // most rounds change only peers
		return
	}
	content, err := json.MarshalIndent(current, "", "  ")
	if err != nil {
		r.Log.Error("no status", "error", err)
		return
	}
	r.File.Replace(map[string]install.File{filepath.Base(r.Path): {Content: append(content, '\n')}})
}

// Facts are what the agent knows when it reports.
type Facts struct {
	Node     string
	Topology overlay.Topology // without peers
	Engine   reconcile.Status
	MTU      int // of pods

	SourceErrors []error
	NotReady     reconcile.Findings // why no conflist could attach pods
	RenderErrors reconcile.Findings // why the agent cannot make a new conflist, while the present one still works

	Stuck       reconcile.Findings // the hooks that keep all pods from starting
	StuckForOne bool               // so far, only one pod shows that

	PodCIDRsFor string         // see [Report]
	Subnets     []netip.Prefix // see [Report]
	OldConflist bool           // the desired conflist is not yet the one for the node's Pod CIDRs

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
			// A KeyError begins with the name of its target.
			err := fmt.Errorf("pods may lose packets, because the agent cannot reconcile the %w", f.Explain(failing))
			found = append(found, failure(t.Name, err))
		}
	}
	return found
}

// fewReasons is how many source errors that do not name this node may appear in the reason.
const fewReasons = 3

// MissingNodeReasons returns why the topology lacks the local node, or does not exist. Errors of the source come
// first, because they cause the rest.
func (f Facts) MissingNodeReasons() reconcile.Findings {
	var own, others reconcile.Findings
	lost := false // the node's entry in the topology file cannot be used at all
	for _, err := range f.SourceErrors {
		var entry *file.EntryError
		if errors.As(err, &entry) && entry.Node == f.Node {
			own = append(own, SourceFindings(err)...)
			lost = lost || !entry.Used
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
	return text.Findings(codes.SourceError, "", errs...)
}

// ProblemFinding returns a problem with a node as a finding.
func ProblemFinding(p overlay.Problem) reconcile.Finding {
	return reconcile.Finding{Code: codes.NodeProblem, Subject: p.Node, Message: p.Message}
}

// SourceDown reports whether the errors of a source concern all nodes.
func SourceDown(errs []error) bool {
	var entry *file.EntryError
	return len(errs) > 0 && !errors.As(errs[0], &entry)
}
