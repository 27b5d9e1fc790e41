package extensions

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	nodehost "github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// findings reports each failing extension once, however many pods it affects.
func (x *Host) findings() reconcile.Findings {
	host := x.host.Load()
	if host == nil {
		return nil // run reports the cause
	}

	s := host.Status()
	var found reconcile.Findings
	for _, err := range text.Flatten(s.Err) {
		f := x.finding(codes.BPFPinsLost, x.opts.BPFDir, err)
		errors.As(err, &f) // the error of the source is a finding already
		found = append(found, f)
	}
	return slices.Concat(found, x.firstRefusal(), x.loadFailures(s), *cmp.Or(x.hazards.Load(), new(reconcile.Findings)))
}

func (x *Host) blockers() reconcile.Findings {
	return status.WithLevel(reconcile.Blocker, text.Lines(codes.RolloutBlocked, "extensions", x.awaited()...)...)
}

// finding describes an error of package datapath for an operator.
func (x *Host) finding(code, subject string, err error) reconcile.Finding {
	return reconcile.Finding{Code: code, Subject: subject, Message: x.adviser.rewriteHints(err).Error()}
}

// loadFailures returns each extension's first error, and that of the first place that waits for another reason.
func (x *Host) loadFailures(s extension.Status) (found reconcile.Findings) {
	reported := map[string]bool{}
	report := func(name string, err error) {
		code := codes.ExtensionRefused
		if errors.Is(err, extension.ErrUnavailable) {
			code = codes.ExtensionDown
		}
		if !reported[name] {
			found = append(found, x.finding(code, name, err))
		}
		reported[name] = true
	}

	for _, e := range s.Extensions {
		if e.Err != nil {
			report(e.Name, &extension.Error{Extension: e.Name, Err: e.Err})
		}
	}

	placeReported := false
	for _, a := range s.Attachments {
		for _, u := range a.Extensions {
			if u.Err != nil {
				report(u.Name, u.Err)
			}
		}
		if a.State == extension.Waiting && a.Err != nil && !errors.As(a.Err, new(*extension.Error)) && !placeReported {
			name := displayName(a)
			err := fmt.Errorf("entrypoints of %s: %w", name, a.Err)
			found = append(found, x.finding(codes.EntrypointsNotAttached, name, err))
			placeReported = true
		}
	}
	return found
}

// firstRefusal returns one finding for all refused places, because they usually have the same cause.
func (x *Host) firstRefusal() reconcile.Findings {
	var found reconcile.Findings
	for place, reason := range x.refused.Range {
		found = append(found, reconcile.Finding{
			Code: codes.EntrypointsNotAttached, Subject: place.(string),
			Message: "-extensions: entrypoints are not attached: " + reason.(string),
		})
	}

	slices.SortFunc(found, func(a, b reconcile.Finding) int {
		return cmp.Or(cmp.Compare(a.Message, b.Message), cmp.Compare(a.Subject, b.Subject))
	})
	return found[:min(len(found), 1)]
}

// followHazards polls for reasons why hooks may not run even though they loaded successfully. It also notices
// the changes of the host's status that have no event, such as another reason for the same failure.
func (x *Host) followHazards(ctx context.Context, host *extension.Host) {
	idle, bare := idleness{}, bareLinks{}
	var last extension.Status
	for {
		x.node.Warn(programsDir, x.restoreMaps(ctx))
		s := host.Status()
		found := slices.Concat(idle.findings(s, x.places(), time.Now()), x.lostEntrypoints(s),
			x.podsWithoutHooks(ctx, s, bare), x.programAhead(s), x.ownCgroup(), x.bandwidthConflict(x.node.Conflist()),
			x.emptiedMaps())

		before := x.hazards.Swap(&found)
		sameStatus := reflect.DeepEqual(s, last) //nolint:govet // an error with other content is a change, too
		if before == nil || !slices.Equal(*before, found) || !sameStatus {
			wait.Notify(x.changed)
		}
		last = s

		if !wait.Sleep(ctx, status.QuickRetry) {
			return
		}
	}
}

// restoreMaps pins the shared maps again, which plugins and the next agent would otherwise lose.
func (x *Host) restoreMaps(ctx context.Context) error {
	if err := x.keepMaps(ctx); err != nil {
		return x.finding(codes.BPFPinsLost, x.opts.BPFDir, err)
	}
	return nil
}

// hasHooks reports whether the hooks of an extension run at a place.
func hasHooks(u extension.Use) bool {
	return u.State == extension.Attached || u.State == extension.Cached
}

// lostEntrypoints reports the first place that the host cannot repair. A pod whose link is gone needs no hooks.
func (x *Host) lostEntrypoints(s extension.Status) reconcile.Findings {
	places := slices.DeleteFunc(slices.Clone(s.Attachments), func(a extension.AttachmentStatus) bool {
		return a.Lost == nil || podEnded(a)
	})
	if len(places) == 0 {
		return nil
	}

	first := displayName(places[0])
	names := first
	if len(places) > 1 {
		names += fmt.Sprintf(" and of %d more hook points", len(places)-1)
	}
	err := fmt.Errorf("-extensions: the agent cannot repair the entrypoints of %s, and will retry: %w",
		names, text.Flatten(places[0].Lost)[0])
	return reconcile.Findings{x.finding(codes.EntrypointsNotAttached, first, err)}
}

// bareLinks has the names of the pods' links that lacked entrypoints at the last check.
type bareLinks map[string]bool

// podsWithoutHooks reports pods that the agent was never told about, because they started before notices were enabled.
// A link counts only at the second check in a row, because a new pod's link appears before its notice.
func (x *Host) podsWithoutHooks(ctx context.Context, s extension.Status, bare bareLinks) reconcile.Findings {
	before := maps.Clone(bare)
	clear(bare)

	nothingToRun := len(s.Extensions) == 0 && !x.hasProgram(extension.Pod)
	if nothingToRun || !slices.Contains(x.linkPlaces(), extension.Pod) {
		return nil
	}

	links, _ := nodehost.Snapshot(ctx) // the next check repeats it
	for _, link := range links {
		if _, ours := nodehost.Owner(x.config.Network, link); ours {
			bare[link.Name] = true
		}
	}
	for _, a := range s.Attachments {
		delete(bare, a.Context.Interface)
	}
	for _, pod := range x.pods.Range {
		delete(bare, pod.(server.Attachment).Link)
	}

	maps.DeleteFunc(before, func(name string, _ bool) bool { return !bare[name] })
	if len(before) == 0 {
		return nil
	}

	link := slices.Min(slices.Collect(maps.Keys(before)))
	fault := "-extensions: hooks do not run for pods that started without this flag"
	if x.hasProgram(extension.Pod) {
		fault = "the agent's eBPF programs do not run for pods that the CNI plugin has not reported to the agent"
	}
	return reconcile.Findings{{
		Code: codes.PodsWithoutHooks, Subject: link,
		Message: fmt.Sprintf("%s (%d, such as the pod at %s)", fault, len(before), link),
		Fix:     "recreate these pods",
	}}
}

// idleness records since when each extension has been answering without hooking anything.
type idleness map[string]time.Time

// withoutPods is how long a node without pods reports a required extension as idle. It may hook only pods, and some
// nodes never have one, so the warning ends before it triggers an alert.
const withoutPods = 5 * time.Minute

// findings updates idle from s, and reports each extension that hooks nothing.
func (idle idleness) findings(s extension.Status, places []extension.Kind, now time.Time) (found reconcile.Findings) {
	before := maps.Clone(idle)
	clear(idle)
	hasPods := slices.ContainsFunc(s.Attachments,
		func(a extension.AttachmentStatus) bool { return a.Context.Kind == extension.Pod })

	for _, e := range s.Extensions {
		if !e.Idle && !hooksNothing(s, e.Name) { // Idle covers only required extensions
			continue
		}
		idle[e.Name] = cmp.Or(before[e.Name], now)

		fix := "compare the entrypoints that it expects with those in " +
			advice.RepoURL + "docs/sdk/write-an-extension.md, " +
			"or enable its hook point with -extension-points or -extension-cgroup"
		if !hasPods && slices.Contains(places, extension.Pod) {
			if !e.Idle || now.Sub(idle[e.Name]) >= withoutPods {
				continue
			}
			fix = "unless it is only waiting for the first pod, " + fix
		}

		level := reconcile.Warning
		if !e.Idle {
			level = reconcile.Advisory // an optional extension may want only pods that run elsewhere
		}
		found = append(found, reconcile.Finding{
			Level: level, Code: codes.ExtensionIdle, Subject: e.Name, Fix: fix,
			Message: fmt.Sprintf("extension %q does not hook anything at the enabled hook points (%s)",
				e.Name, text.Cell(places)),
		})
	}
	return found
}

// hooksNothing reports whether an extension has been asked, and has declined every place.
func hooksNothing(s extension.Status, name string) bool {
	states := map[extension.UseState]bool{}
	for _, a := range s.Attachments {
		for _, u := range a.Extensions {
			if u.Name == name {
				states[u.State] = true
			}
		}
	}
	return len(states) == 1 && states[extension.Unused]
}

// programAhead reports a foreign program that can skip the agent's own code or the hooks of a required extension. The
// agent does not move to the front again by itself, because the other tool may do the same.
func (x *Host) programAhead(s extension.Status) reconcile.Findings {
	var required []string
	for _, e := range s.Extensions {
		if e.Policy == extension.Always {
			required = append(required, e.Name)
		}
	}

	for _, a := range s.Attachments {
		attached, _ := x.attached.Load(a.Name)
		points, _ := attached.(attach.Points)
		runsRequired := func(u extension.Use) bool { return hasHooks(u) && slices.Contains(required, u.Name) }

		var names []string
		for point, entrypoint := range points {
			if !x.hasEntrypoint(entrypoint) && !slices.ContainsFunc(a.Extensions, runsRequired) {
				continue
			}

			ahead, _ := attach.Ahead(point, entrypoint) // the host reports a point that it cannot read
			for _, p := range ahead {
				names = append(names, strconv.Quote(p.Name))
			}
		}
		if len(names) == 0 {
			continue
		}

		fix := "configure that program's tool to attach it last, or restart the agent to move its programs to the front"
		if x.lacksTCX.Load() {
			fix = fmt.Sprint("give its TC filter a priority above ", filterPriority)
		}
		return reconcile.Findings{{
			Code: codes.BPFProgramAhead, Subject: a.Context.Interface, Fix: fix,
			Message: fmt.Sprintf("the program %s runs first on %s, and can bypass the agent's own programs or "+
				"required hooks (policy Always)", slices.Min(names), a.Context.Interface),
		}}
	}
	return nil
}

// ownCgroup warns if -extension-cgroup is the agent's own cgroup and not the node's root cgroup. A container with a
// private cgroup namespace sees its own cgroup at /sys/fs/cgroup.
func (x *Host) ownCgroup() reconcile.Findings {
	if x.opts.Cgroup == "" || !nodehost.HasFile(x.opts.Cgroup, "cgroup.type") { // only the root lacks this file
		return nil
	}
	members, _ := os.ReadFile(filepath.Join(x.opts.Cgroup, "cgroup.procs"))
	if !slices.Contains(strings.Fields(string(members)), strconv.Itoa(os.Getpid())) {
		return nil
	}

	return reconcile.Findings{{
		Code: codes.ExtensionCgroupInvalid, Subject: x.opts.Cgroup,
		Message: fmt.Sprintf("-extension-cgroup: %s is the agent's own cgroup, as in a private cgroup namespace, "+
			"so the hooks do not apply to other pods", x.opts.Cgroup),
		Fix: "mount the node's /sys/fs/cgroup at another path, and set the flag to that path",
	}}
}

// bandwidthConflict warns of the reference bandwidth plugin on a kernel without TCX. That plugin needs the ingress
// qdisc, and a link cannot have both that and clsact.
func (x *Host) bandwidthConflict(conflist []byte) reconcile.Findings {
	type plugin struct{ Type string }
	var list struct{ Plugins []plugin }
	if !x.lacksTCX.Load() || !slices.Contains(x.linkPlaces(), extension.Pod) || json.Unmarshal(conflist, &list) != nil ||
		!slices.Contains(list.Plugins, plugin{"bandwidth"}) {
		return nil
	}

	return reconcile.Findings{{
		Code: codes.BandwidthPluginConflict, Subject: "-extension-points",
		Message: "-extension-points: before Linux 6.6, pod hooks conflict with the bandwidth plugin, " +
			"so pods with an egress limit do not start",
		Fix: "use the plugin cnikit-bandwidth, or remove pod from -extension-points",
	}}
}
