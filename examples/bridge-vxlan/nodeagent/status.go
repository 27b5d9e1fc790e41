package nodeagent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// statusVersion changes only if a key changes its meaning. "ready" and "reason" never do.
const statusVersion = 1

// report is the content of the status file. Ready means that pods can be attached; problems and
// failing keys may concern only other nodes. Plugins read "ready" and "reason", see package
// cni/bridge.
type report struct {
	Version  int                     `json:"version"` // of the format; absent: 1
	Node     string                  `json:"node"`
	Ready    bool                    `json:"ready"`
	Reason   string                  `json:"reason,omitempty"`   // why not ready
	PodCIDRs []netip.Prefix          `json:"podCIDRs,omitempty"` // of this node
	MTU      int                     `json:"mtu,omitempty"`      // of pods, in bytes
	Device   string                  `json:"device,omitempty"`   // of the tunnel
	Stale    bool                    `json:"stale,omitempty"`    // the nodes come from the cache
	Source   []string                `json:"source,omitempty"`   // errors of the source of the nodes
	Warnings []string                `json:"warnings,omitempty"` // faults of this host, though pods can be attached
	Problems []overlay.Problem       `json:"problems"`           // with nodes
	Targets  map[string]targetReport `json:"targets"`
	Features map[string]any          `json:"features,omitempty"`
	Omitted  int                     `json:"omitted,omitempty"` // number of entries that exceed the limit of a list

	inherited bool // from an earlier agent
}

type targetReport struct {
	Converged bool              `json:"converged"`
	Failing   map[string]string `json:"failing,omitempty"` // key to error
	Held      []string          `json:"held,omitempty"`    // deletions held back
}

// listed is the maximum length of a list in the report: even in a network of thousands of nodes,
// plugins read the file with every STATUS.
const listed = 100

// shorten cuts a list to the limit and counts the omitted entries.
func shorten[T any](list []T, omitted *int) []T {
	*omitted += len(list) - min(len(list), listed)
	return list[:min(len(list), listed)]
}

// wantStatus updates the status file and the log. It does not publish faults that the current round
// may still repair, so that a restart does not look like an outage.
func (a *agent) wantStatus(t overlay.Topology, mtu int) {
	status := a.engine.Status()
	reason, settled := a.unready(t, status)
	switch {
	case a.before != nil && (t.Self == nil || !settled):
		a.publish(a.stillSo(t))
		return
	case !settled:
		return
	}
	a.before = nil
	r := report{Node: a.opts.node, Ready: reason == "", Reason: reason, MTU: mtu, Device: a.opts.device, Stale: stale(t)}
	if t.Self != nil {
		r.PodCIDRs = t.Self.PodCIDRs
	}
	r.Source = texts(shorten(a.trouble, &r.Omitted))
	r.Warnings = shorten(a.warnings, &r.Omitted)
	if r.Ready && a.flaw != "" {
		r.Warnings = append([]string{a.flaw}, r.Warnings...)
	}
	r.Problems = append([]overlay.Problem{}, shorten(t.Problems, &r.Omitted)...)
	r.Targets = a.reportTargets(status, &r.Omitted)
	a.publish(r)
}

func stale(t overlay.Topology) bool {
	return slices.ContainsFunc(t.Problems, func(p overlay.Problem) bool { return p.Kind == overlay.Stale })
}

func (a *agent) publish(r report) {
	if a.opts.dry {
		return
	}
	r.Version = statusVersion
	a.shareReport(&r)
	last := a.reported.Swap(&r)
	a.logReadiness(r)
	if a.status == nil || reflect.DeepEqual(last, &r) { // most rounds change only peers
		return
	}
	content, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		a.log.Error("no status", "error", err)
		return
	}
	a.status.Replace(map[string]install.File{filepath.Base(a.opts.status): {Content: append(content, '\n')}})
}

func (a *agent) lastReport() report {
	if r := a.reported.Load(); r != nil {
		return *r
	}
	return report{Version: statusVersion, Node: a.opts.node, Reason: "the agent has just started"}
}

// logReadiness logs changes of readiness, because the status file is hard to reach in a cluster.
func (a *agent) logReadiness(r report) {
	if a.logged != nil && a.logged.Ready == r.Ready && a.logged.Reason == r.Reason {
		return
	}
	a.logged = &r
	if r.Ready {
		a.log.Info("ready: pods can be attached")
		return
	}
	a.log.Warn("not ready", "reason", r.Reason)
}

func texts(errs []error) []string {
	var texts []string
	for _, err := range errs {
		texts = append(texts, err.Error())
	}
	return texts
}

// lastWords returns the report of an earlier run of the agent if that report was ready.
func (a *agent) lastWords() *report {
	if a.status == nil {
		return nil
	}
	said, err := readStatus(a.opts.status)
	if err != nil || !said.Ready {
		return nil
	}
	return &said
}

// stillSo returns the report of an earlier run. It stays valid while there is no newer data of this
// node and the tunnel exists. So a source that is down, or has lost the node, does as little harm
// at the start of the agent as later.
func (a *agent) stillSo(t overlay.Topology) report {
	r := *a.before
	r.Node, r.inherited = a.opts.node, true
	r.Omitted, r.Stale = 0, stale(t)
	r.Problems = append([]overlay.Problem{}, shorten(t.Problems, &r.Omitted)...)
	r.Source = texts(shorten(a.trouble, &r.Omitted))
	// After a change of -vni the earlier device works until the new one exists.
	if gone := tunnelGone(a.opts.device); gone != "" && tunnelGone(cmp.Or(r.Device, a.opts.device)) != "" {
		r.Ready, r.Reason = false, strings.Join(append([]string{gone}, r.Source...), "; ")
		a.before = nil
	}
	return r
}

// tunnelGone returns an error text if the tunnel device was removed or is down, else "". If the
// check fails, it returns "".
func tunnelGone(device string) string {
	host, err := netif.Current()
	if err != nil {
		return ""
	}
	defer host.Close()
	link, err := host.Link(device)
	switch {
	case errors.Is(err, netif.ErrNotFound):
		return fmt.Sprintf("the agent has just started, and the tunnel device %s is not there", device)
	case err == nil && !link.Up:
		return fmt.Sprintf("the agent has just started, and the tunnel device %s is down", device)
	}
	return ""
}

// unready returns the reason why pods cannot be attached, or "". settled is false while the engine
// has not yet tried.
func (a *agent) unready(t overlay.Topology, s reconcile.Status) (reason string, settled bool) {
	switch {
	case t.Self == nil:
		return a.homeless(t)
	case a.unfit != "":
		return a.unfit, true
	}
	needed := map[string]bool{a.conflist.Name(): true}
	for _, target := range a.needed() {
		needed[target.Name()] = true
	}
	settled = true
	for _, target := range s.Targets {
		switch {
		case !needed[target.Name] || target.Converged:
		case len(target.Failing) > 0:
			if a.attaches(t.Self.PodCIDRs) {
				return "", true // failures returns a warning
			}
			return explainForeign(target.Failing[0]).Error(), true
		default:
			settled = false
		}
	}
	return "", settled
}

// fewReasons is the maximum number of other errors in the reason.
const fewReasons = 3

// homeless returns the reason why the local node is not in the topology, or why there is no
// topology. Errors of the source come first, because they cause the rest.
func (a *agent) homeless(t overlay.Topology) (reason string, settled bool) {
	own, others, lost := a.ownTrouble()
	if lost {
		return strings.Join(own, "; "), true
	}
	absent, known := []string{}, []string{}
	for _, p := range t.Problems {
		switch {
		case p.Node != a.opts.node:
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
	return strings.Join(reasons, "; "), len(reasons) > 0
}

// reportTargets omits the status file itself: its content must not depend on whether it was
// written.
func (a *agent) reportTargets(s reconcile.Status, omitted *int) map[string]targetReport {
	targets := make(map[string]targetReport, len(s.Targets))
	for _, t := range s.Targets {
		if a.status != nil && t.Name == a.status.Name() {
			continue
		}
		// A change that only waits for the next round is not worth two writes of the file.
		a.fine[t.Name] = t.Converged || a.fine[t.Name] && len(t.Failing)+len(t.Waiting) == 0
		r := targetReport{Converged: a.fine[t.Name], Held: shorten(t.Held, omitted)}
		for _, e := range shorten(t.Failing, omitted) {
			if r.Failing == nil {
				r.Failing = map[string]string{}
			}
			r.Failing[e.Key] = e.Err.Error()
		}
		targets[t.Name] = r
	}
	return targets
}

func readyCommand() command {
	return command{
		name:  "ready",
		usage: "[flags]",
		about: "report by the exit code whether the node is ready, for probes",
		text: `
Exits with 0 and prints nothing when the status file shows that pods can be attached; else
it exits with 1 and prints the reason. It is for probes in an image without a shell.`,
		flags: func(o *options, f *flag.FlagSet, _ environment) {
			o.statusFlag(f, "`file` that the agent keeps")
		},
		checks: []func(options) error{options.validateStatus, func(o options) error {
			if o.status == "" {
				return &cni.FieldError{Key: "-status-file", Value: "", Reason: "is empty", Fix: "name the file that the agent keeps"}
			}
			return nil
		}},
		run: func(_ context.Context, o options, _ environment) error { return ready(o.status) },
	}
}

// maxStatus is the maximum size of a status file, in bytes.
const maxStatus = 16 << 20

// ready returns nil if the status file reports a ready node, else the reason.
func ready(path string) error {
	said, err := readStatus(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("not ready: the agent has not reported yet, %s does not exist", path)
	case err != nil:
		return fmt.Errorf("read status: %w", err)
	case said.Ready:
		return nil
	case said.Reason == "":
		return fmt.Errorf("not ready: the agent gives no reason in %s, see its log", path)
	}
	return fmt.Errorf("not ready: %s", oneLine(said.Reason))
}

// readStatus parses a status file. Of a later format it returns only the readiness.
func readStatus(path string) (report, error) {
	f, err := os.Open(path)
	if err != nil {
		return report{}, err
	}
	defer f.Close() //nolint:errcheck // nothing was written
	data, err := io.ReadAll(io.LimitReader(f, maxStatus))
	if err != nil {
		return report{}, err
	}
	var stable struct {
		Version int
		Ready   bool
		Reason  string
	}
	if json.Unmarshal(data, &stable) == nil && stable.Version > statusVersion {
		return report{Version: stable.Version, Ready: stable.Ready, Reason: stable.Reason}, nil
	}
	r := report{Version: 1}
	if err := json.Unmarshal(data, &r); err != nil {
		return report{}, fmt.Errorf("%s: %w; see whether an agent writes it", path, err)
	}
	return r, nil
}
