package agent

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"os"
	"slices"
	"sync"
	"syscall"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/agent/internal/web"
	"github.com/cnikit/cnikit/reconcile"
)

// servePart names the plugins' socket in warnings.
const servePart = "-serve"

// pages returns the pages that any process on the node may read, plus further. If a pattern repeats, the last one
// wins, so a feature can replace one of the agent's pages.
func (a *agent) pages(further map[string]http.Handler) *http.ServeMux {
	pages := map[string]http.Handler{
		"GET /healthz": web.Verdict(a.probes.Health), "GET /readyz": web.Verdict(a.probes.Ready),
		"GET /readyz/strict": web.Verdict(a.strictReadiness),
	}
	for _, h := range a.hooks {
		maps.Copy(pages, h.Pages)
	}
	maps.Copy(pages, further)

	mux := http.NewServeMux()
	for pattern, page := range pages {
		mux.Handle(pattern, page)
	}
	return mux
}

func (a *agent) serveHTTP(ctx context.Context) error {
	if address := a.opts.httpAddress; address != "" {
		web.Serve(ctx, a.log, "http", a.pages(nil), func() (net.Listener, error) {
			listener, err := net.Listen("tcp", address)
			a.portBusy.Store(errors.Is(err, syscall.EADDRINUSE))
			return listener, err
		})
	}
	return nil
}

// serveControl serves the public and private pages on the Unix socket.
func (a *agent) serveControl(ctx context.Context) error {
	if path := a.opts.socket; path != "" {
		private := web.Profiles()
		for _, h := range a.hooks {
			maps.Copy(private, h.PrivatePages)
		}
		private["GET /status"] = http.HandlerFunc(a.serveOverview) // the other commands need it

		web.Serve(ctx, a.log, "socket", a.pages(private), func() (net.Listener, error) { return web.ListenPrivately(path) })
	}
	return nil
}

// serveOverview answers the status command with the last report, the nodes and the features' tables.
func (a *agent) serveOverview(w http.ResponseWriter, _ *http.Request) {
	v := status.Overview{
		Report: a.lastReport(), Build: a.opts.build, Pod: os.Getenv("POD_NAME"), Flags: a.opts.flags.Arguments,
		Nodes: a.changes.Nodes(a.wholeTopology()), Secondary: a.opts.Secondary,
	}
	v.Starting = v.Inherited
	for _, h := range a.hooks {
		for _, t := range call(h.Tables) {
			v.Tables = append(v.Tables, status.Table(t))
		}
	}

	if err := a.probes.Health(); err != nil {
		v.Set(status.NotReady, text.Findings(codes.RoundStuck, "", err))
	}
	for _, slow := range a.calls.Slow() { // the hook may hold up the report
		if warnings := v.Of(reconcile.Warning); !slices.Contains(warnings, slow) {
			v.Set(reconcile.Warning, append(warnings, slow))
		}
	}
	if a.portBusy.Load() {
		v.Set(reconcile.Warning, slices.Insert(v.Of(reconcile.Warning), 0, web.BusyPort(a.opts.httpAddress)))
	}

	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(v) // the client reports an incomplete answer
}

// servePlugins offers all services once an agent of this node has served any: a runtime may delete a pod with the
// conflist of its ADD. The leases are in the directory of cnikit-ipam, so -serve can change while pods run.
func (a *agent) servePlugins(ctx context.Context) error {
	o := a.opts
	restored := sync.OnceFunc(func() { close(a.restored) })
	defer restored()

	notices := &server.Notices{
		Dir: conflist.RecordsDir(o.DataDir, o.Network), Added: a.podAdded, Removed: a.podRemoved, Check: a.podCheck,
	}
	s := server.Server{
		Socket: conflist.Socket(o.DataDir, o.Network), IPAM: plugin.Plugin().Handler(), Notices: notices,
		Answers: a.answers(), Ready: a.readyForPods, Log: a.log, Resync: o.engine.Resync,
		Gone: func(pod server.Attachment) bool { return pod.Link != "" && lostLink(pod) }, // macvlan has no link here
		MTU: func() int {
			mtu, _ := a.podMTU() // the status has the error
			return mtu
		},
		Start: func(ctx context.Context) error {
			defer restored()
			a.restoring.Store(true)
			defer a.restoring.Store(false)

			if err := notices.Restore(ctx, lostLink); err != nil {
				a.log.Warn("cannot restore the records of some pods", "error", err)
			}
			return a.linkSocket()
		},
	}

	if o.Secondary { // Leases and records belong to the pod network.
		s.IPAM, s.Notices = nil, nil
	}

	run := func(ctx context.Context) error {
		defer restored()
		return s.Run(ctx)
	}

	if !a.servesNewPods() {
		a.serveEarlierPods(ctx, run)
		return nil
	}

	status.Retry(ctx, servePart, status.QuickRetry, a.warnOfServer, func(ctx context.Context) error {
		err := run(ctx)
		if err != nil && a.needsNotices() {
			return fmt.Errorf("new pods wait: %w", err)
		}
		return err
	})
	return nil
}

// servesNewPods reports whether the plugins of new pods call the agent.
func (a *agent) servesNewPods() bool { return a.opts.Serve != (Services{}) || len(a.answers()) > 0 }

// warnOfServer reports why the agent cannot serve its plugins; nil ends that. A plugin that has a question cannot
// work alone, so the fault then also stops a rollout.
func (a *agent) warnOfServer(err error) {
	found := text.Findings(codes.PartFailed, servePart, err)
	if len(a.answers()) > 0 {
		found = append(found, status.WithLevel(reconcile.Blocker, found...)...)
	}
	a.faults.Warn(servePart, found)
}

// serveEarlierPods runs the server if an earlier agent has served plugins. New pods don't need it, so a failure is only
// logged. It is still retried, because only the server replays the queued DELs and prunes the records.
func (a *agent) serveEarlierPods(ctx context.Context, run func(context.Context) error) {
	logged := ""
	warn := func(err error) {
		if err != nil && err.Error() != logged {
			a.log.Warn("cannot serve plugin requests for pods that were attached with -serve", "error", err)
		}
		logged = fmt.Sprint(err)
	}

	status.Retry(ctx, servePart, status.SlowRetry, warn, func(ctx context.Context) error {
		if _, missing := os.Stat(conflist.RemoteDir(a.opts.DataDir, a.opts.Network)); missing != nil {
			return nil
		}
		return run(ctx)
	})
}

// needsNotices reports whether a feature may have to protect a pod before its first packet.
func (a *agent) needsNotices() bool {
	if conflist.Services(a.opts.Serve).Gated() {
		return slices.ContainsFunc(a.hooks, func(h startedFeature) bool { return h.Optional != nil && !h.Optional() })
	}
	return a.opts.Serve.Notices && slices.ContainsFunc(a.hooks, func(h startedFeature) bool {
		return h.PodAdded != nil && (h.Optional == nil || !h.Optional())
	})
}

// offeredServices returns the services to name in the conflist. While the agent cannot serve, the plugins work alone.
func (a *agent) offeredServices() conflist.Services {
	if len(a.faults.Of(servePart)) > 0 && !a.needsNotices() {
		return conflist.Services{}
	}
	return conflist.Services(a.opts.Serve)
}

// lostLink reports whether a pod's host-side link is certainly gone, as after a reboot.
func lostLink(pod server.Attachment) bool {
	_, err := host.Link(pod.Link)
	return errors.Is(err, netif.ErrNotFound)
}

// readyForPods fails with the reason in the status file. A missing tunnel also affects running pods, so it gets the
// CNI code for limited connectivity.
func (a *agent) readyForPods(context.Context) error {
	switch r, ok := a.reporter.Last(); {
	case !ok:
		return errors.New("it has just started")
	case r.Ready, r.TryAdd && a.opts.StatusFile != "": // the file still fails STATUS
		return nil
	case host.DeviceGone(a.description.Device) != "":
		return cni.Errorf(cni.CodeLimitedConnectivity, "%s", r.Reason)
	default:
		return errors.New(r.Reason)
	}
}

// podAdded runs before the first packet of a pod, and for each running pod at the start of the agent.
func (a *agent) podAdded(ctx context.Context, pod server.Attachment) (err error) {
	refused := false
	for _, h := range a.hooks {
		if h.PodAdded != nil {
			fault := h.PodAdded(ctx, pod)
			err = errors.Join(err, fault)
			refused = refused || a.refusesAtGate(ctx, h, fault)
		}
	}

	if refused {
		return cni.Errorf(server.CodeRefused, "%w", err)
	}
	if err == nil {
		a.log.Info("pod attached", "namespace", pod.PodNamespace, "pod", pod.PodName, "container", pod.ContainerID,
			"link", pod.Link, "addresses", pod.Addresses)
	}
	return err
}

// refusesAtGate reports whether an error from PodAdded stops even a pod that the gate lets pass. It does not if the
// hook timed out, or is optional and not ready, or if its feature keeps the gate and so has already decided.
func (a *agent) refusesAtGate(ctx context.Context, h startedFeature, err error) bool {
	if err == nil || !conflist.Services(a.opts.Serve).Gated() || a.keepsGate(h) {
		return false
	}
	if ctx.Err() != nil {
		return false
	}
	return h.Optional == nil || cni.AsError(err).Code != cni.CodeTryAgain
}

// keepsGate reports whether a feature watches the gate file, which identifies it as the gate's writer.
func (a *agent) keepsGate(h startedFeature) bool {
	return h.Files[remote.GatePath(conflist.Socket(a.opts.DataDir, a.opts.Network))] != nil
}

// skippedHooks names the features whose pod hooks the plugins skip. The agent does not switch notices on for them,
// because every new pod would then depend on it.
func (a *agent) skippedHooks() (found reconcile.Findings) {
	fix := "set -serve=notices, or set Config.Serve.Notices in the program"
	if a.opts.Secondary {
		fix = "remove them, because a secondary agent gets no notices; its plugin can ask it through Hooks.Answers"
	}

	for _, h := range a.hooks {
		var message string
		switch serve := a.opts.Serve; {
		case serve.Notices, serve.Gate && a.keepsGate(h):
		case h.PodAdded == nil && h.PodRemoved == nil && h.PodCheck == nil:
		case !serve.Gate:
			message = "its hooks for pods are never called"
		case h.PodCheck != nil:
			message = "its hook PodCheck is never called"
		case h.PodAdded != nil && !call(h.Optional):
			message = "pods that need not wait for the agent start without its PodAdded hook while the agent is down or slow"
		}

		if message != "" {
			found = append(found, reconcile.Finding{
				Code: codes.PodHooksSkipped, Subject: h.node.name, Message: h.node.name + ": " + message, Fix: fix,
			})
		}
	}
	return found
}

// podRemoved runs after the last packet of a pod.
func (a *agent) podRemoved(ctx context.Context, pod server.Attachment) (err error) {
	for _, h := range slices.Backward(a.hooks) {
		if h.PodRemoved != nil {
			err = errors.Join(err, h.PodRemoved(ctx, pod))
		}
	}

	if err == nil {
		a.log.Info("pod detached", "namespace", pod.PodNamespace, "pod", pod.PodName,
			"container", pod.ContainerID, "link", pod.Link)
	}
	return err
}

func (a *agent) podCheck(ctx context.Context, pod server.Attachment) (err error) {
	for _, h := range a.hooks {
		if h.PodCheck != nil {
			err = errors.Join(err, h.PodCheck(ctx, pod))
		}
	}
	return err
}
