package agent

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/doctor"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/pods"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/agent/internal/underlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
	"github.com/cnikit/cnikit/reconcile"
)

// statusPhase follows the phases of all other targets.
const statusPhase = 11

// agent connects the parts of a node.
type agent struct {
	opts *options
	log  *slog.Logger
	dry  bool // only plan, and leave the host unchanged

	network     *overlay.Agent  // tracker and engine; nil while features start
	backend     overlay.Backend // It is the filter, or else noBackend.
	filter      *filter.Backend // It wraps Config.Backend, and is nil without one.
	description overlay.Description
	topology    *file.Source // nil: the nodes have another source
	underlay    *underlay.Observer
	role        role
	hooks       []startedFeature
	cancel      context.CancelCauseFunc // set by run

	faults    status.Faults
	changes   status.Changes
	calls     status.Calls
	probes    status.Probes
	portBusy  atomic.Bool   // another program listens on the -http port
	restoring atomic.Bool   // the pod hooks are running for the recorded pods
	restored  chan struct{} // closed when podAdded has run for the recorded pods

	updating     sync.Mutex // guards the rest
	files        *conflist.Keeper
	reporter     *status.Reporter
	sourceErrors []error
	planErrors   []error            // The features have returned them from Plan.
	notReady     reconcile.Findings // why no conflist could attach pods
	mtu          int                // the pod MTU at the last update
	receiving    bool               // the backend's essential targets had converged at the last refresh
	pacer        pacer
}

// A role has all that differs between the agent of the cluster's pod network and a secondary one.
type role interface {
	// ownTargets returns the role's targets, and those among them that every pod needs.
	ownTargets() (all, essential []reconcile.Target)
	// ownFeatures returns the built-in features that start before and after the program's.
	ownFeatures(ctx context.Context) (first, last []Feature)
	// ownParts returns the functions that run concurrently.
	ownParts() map[string]func(context.Context) error
	// trackedBackend returns the backend for the tracker.
	trackedBackend(ctx context.Context) overlay.Backend
	// confirm returns an error if the agent must not start. It runs after any earlier agent has ended.
	confirm() error

	// want sets the agent's mtu and notReady, and the desired state that follows from the local node.
	want(ctx context.Context)
	// attaches reports whether pods can be attached as things are, although an update fails.
	attaches(self overlay.Peer) bool
	// hostFindings returns the faults of the backend and the host.
	hostFindings(ctx context.Context, facts status.Facts) reconcile.Findings
	// check runs the checks of the check command that need a plan.
	check(ctx context.Context, d *doctor.Doctor, plan reconcile.Plan)
}

// These are the values of newAgent's dry argument.
const dryRun, liveRun = true, false

// newAgent builds an agent without changing the host. Its callbacks work until ctx ends.
func newAgent(ctx context.Context, o *options, dry bool) (*agent, error) {
	if dry {
		o.Log = slog.New(slog.DiscardHandler)
	}

	a := &agent{opts: o, log: o.Log, dry: dry, restored: make(chan struct{})}
	a.pacer.due = make(chan struct{}, 1)
	a.calls.Log, a.calls.Changed = a.log, a.refreshSoon
	a.faults.Changed = a.refreshSoon
	if err := a.addTargets(ctx); err != nil {
		return nil, err
	}

	source, err := a.newSource()
	if err != nil {
		return nil, err
	}

	endGrace := make(chan struct{}, 1)
	if err := a.startFeatures(ctx, a.allFeatures(ctx, endGrace)); err != nil {
		return nil, err
	}

	engine := o.engine
	engine.Targets = a.targets()
	engine.Log = a.log
	engine.OnRound = func(r reconcile.Round) { a.onRound(ctx, r) }

	cache := o.cache
	cache.OnError = func(err error) { a.faults.Advise("cache", text.Findings(codes.CacheError, cache.Path, err)) }
	cache.SourceDown = a.sourceDown
	cache.EndGrace = endGrace
	if !dry && !o.Secondary && o.Source != nil && !pods.AnyRunning(ctx, o.files) {
		cache.Wait = rejoinPatience
	}

	a.network, err = overlay.NewAgent(source, a.role.trackedBackend(ctx), overlay.RunOptions{
		Tracker: overlay.TrackerOptions{
			Local:      overlay.Local{NodeName: o.Node},
			Policy:     o.underlay.Policy(o.underlay.Within),
			OnChange:   func(c overlay.Change) { a.onChange(ctx, c) },
			OnProblems: a.onProblems,
			OnError:    func(err error) { a.log.Error("the backend rejected the topology", "error", err) },
		},
		Engine: engine, Cache: cache,
	})
	if err != nil {
		return nil, err
	}

	a.probes = status.Probes{Reporter: a.reporter, Calls: &a.calls, Engine: a.network.Engine, Fail: a.fail}
	a.underlay = &underlay.Observer{
		Settings: o.underlay, Node: o.Node, Bridge: o.files.UsedBridge(), Device: a.description.Device,
		Advertised: a.advertises(), Tracker: a.network.Tracker, Log: a.log,
	}
	return a, nil
}

// rejoinPatience is how long a node without pods waits for a remote source before it uses the stored topology. The
// machine may have rejoined with other Pod CIDRs, and on a new node the API server's Service takes a moment to work.
const rejoinPatience = 10 * time.Second

// addTargets creates the filtered backend, the role, and the targets for plugins, conflist and status file.
func (a *agent) addTargets(ctx context.Context) (err error) {
	o := a.opts
	a.backend = o.backend()
	if o.Backend != nil {
		if a.filter, err = filter.New(o.Backend, o.filterConfig()); err != nil {
			return explainFilter(err)
		}
		a.backend = a.filter
	}
	a.description = a.backend.Describe()

	if o.Secondary {
		a.role = secondary{a}
	} else if a.role, err = newPrimary(a); err != nil {
		return err
	}

	_, essential := a.role.ownTargets()
	essential = slices.Concat(a.description.Essential, a.sourceFilter(), essential)
	if a.files, err = conflist.NewKeeper(ctx, o.files, a.log, essential); err != nil {
		return err
	}
	a.files.ResultDirs = o.gc.ResultDirs()

	a.reporter = &status.Reporter{
		Node: o.Node, Device: a.description.Device, Path: o.StatusFile, Log: a.log, Share: a.shareReport,
	}
	if o.files.RefusesBridge {
		a.reporter.NoBridgeFor = o.Network
	}
	if o.StatusFile == "" {
		return nil
	}
	a.reporter.File, err = install.NewFiles("status", filepath.Dir(o.StatusFile), install.Options{
		Names: []string{filepath.Base(o.StatusFile)}, MakeDir: true, Phase: statusPhase,
	})
	return err
}

// sourceFilter returns the targets that protect the tunnel. They must be in place before the first pod starts.
func (a *agent) sourceFilter() []reconcile.Target {
	if a.opts.Filter.SkipSources || a.description.Packets == (overlay.Packets{}) || a.description.Authenticated {
		return nil
	}
	return slices.DeleteFunc(a.backend.Targets(), func(t reconcile.Target) bool {
		return t.Name() != tunnels.FilterAddresses && t.Name() != tunnels.FilterRules
	})
}

// explainFilter replaces the fix for a tunnel that the filter cannot protect with one that names the flag.
func explainFilter(err error) error {
	var open reconcile.Finding
	if !errors.As(err, &open) || open.Code != codes.UnprotectedTunnel {
		return err
	}

	open.Fix = "set its UDP port or IP protocol in Description.Packets, " +
		"or set -source-filter=false to leave the tunnel open to all hosts and pods"
	return fmt.Errorf("configure filter: %w", open)
}

func (a *agent) newSource() (overlay.Source, error) {
	if a.opts.Source != nil {
		return a.opts.Source(a.onSourceError)
	}
	a.topology = file.New(a.opts.topology, file.Options{
		Log: a.log, OnError: a.onSourceError, OnGood: func() { a.onSourceError(nil) }, Unwatched: true,
	})
	return a.topology, nil
}

// targets returns the targets besides the backend's.
func (a *agent) targets() []reconcile.Target {
	own, _ := a.role.ownTargets()
	targets := slices.Concat(own, a.files.Targets())
	if a.reporter.File != nil {
		targets = append(targets, a.reporter.File)
	}
	for _, h := range a.hooks {
		targets = append(targets, h.Targets...)
	}
	return targets
}

// runAgent runs an agent whose parts and hooks share one view of the links and one nftables poller.
func runAgent(ctx context.Context, o *options) error {
	view, err := nl.OpenView()
	if err != nil {
		return err
	}
	defer view.Close()

	ctx = wait.WithOutages(ctx) // the sources of all features wait for the API server together
	ctx, poller := nft.SharePoller(nl.WithView(ctx, view))
	var sharing sync.WaitGroup
	defer sharing.Wait()

	// The view and the poller outlive the parts, which would otherwise see them fail during shutdown.
	shared, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	sharing.Go(func() { _ = view.Run(shared) }) // its subscribers return the error
	sharing.Go(func() { _ = poller.Run(shared) })

	a, err := newAgent(ctx, o, liveRun)
	if err != nil {
		return err
	}
	return a.run(ctx)
}

// run returns when ctx ends, or with the error of a part that fails.
func (a *agent) run(ctx context.Context) error {
	unlock, err := host.Lock(ctx, a.opts.Network, a.opts.lockTimeout, a.log)
	if err != nil {
		if ctx.Err() != nil {
			return nil
		}
		return err
	}

	running, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	a.cancel = fail

	done := make(chan struct{})
	go func() { // a hook that hangs keeps the lock, so that it cannot disturb the next agent
		defer close(done)
		defer unlock()
		defer a.closeReporter()
		fail(a.runParts(ctx, running))
	}()

	<-running.Done()
	stuck := a.calls.AwaitStop(done)
	if err := context.Cause(running); !errors.Is(err, context.Cause(ctx)) {
		return err
	}
	return stuck
}

// fail ends run with an error.
func (a *agent) fail(err error) { a.cancel(err) }

// runParts works until running ends. It passes the error of a part to a.fail.
func (a *agent) runParts(ctx, running context.Context) error {
	if err := a.prepare(ctx); err != nil {
		return err
	}

	paths := slices.AppendSeq(a.opts.gc.ResultDirs(), maps.Keys(a.watchedFiles()))
	a.probes.Mounts = host.BindMounts(append(paths, a.opts.DataDir, a.opts.files.RunDir))
	a.refresh(ctx)

	var parts sync.WaitGroup
	for name, run := range a.parts() {
		parts.Go(func() {
			if err := run(running); err != nil {
				a.fail(fmt.Errorf("%s: %w", name, err))
			}
		})
	}
	for _, h := range a.hooks {
		if h.Run != nil {
			warn := func(err error) { h.node.Warn("", err) }
			parts.Go(func() { status.Retry(running, h.node.name, status.SlowRetry, warn, h.Run) })
		}
	}

	parts.Wait()
	return nil
}

// prepare reads the state of the host that the first topology depends on.
func (a *agent) prepare(ctx context.Context) error {
	if err := a.role.confirm(); err != nil {
		return err
	}

	a.files.MadeFor = a.reporter.Inherit()
	a.underlay.Inherited = a.files.MadeFor
	if err := a.underlay.Follow(); err != nil {
		return err
	}
	a.underlay.Observe(ctx)
	return nil
}

// parts returns the functions that run concurrently, and without which the agent cannot work.
func (a *agent) parts() map[string]func(context.Context) error {
	files := a.watchedFiles()
	parts := map[string]func(context.Context) error{
		"network": a.network.Run,
		"files":   func(ctx context.Context) error { return install.WatchFiles(ctx, a.log, files) },
		"status":  a.keepFresh,
		"http":    a.serveHTTP,
		"socket":  a.serveControl,
		"plugins": a.servePlugins,
	}
	maps.Copy(parts, a.role.ownParts())
	return parts
}

// watchedFiles returns all files that the agent keeps or reads, with a function to call after a change. One watcher
// serves them all, because a node limits the number of inotify instances.
func (a *agent) watchedFiles() map[string]func() {
	files := a.files.Files(a.trigger)
	if a.reporter.File != nil {
		files[a.opts.StatusFile] = func() { a.trigger(a.reporter.File) }
	}
	if a.topology != nil {
		files[a.opts.topology] = a.topology.Look
	}

	for _, h := range a.hooks {
		for path, changed := range h.Files {
			if earlier, shared := files[path]; shared {
				files[path] = func() { earlier(); changed() }
			} else {
				files[path] = changed
			}
		}
	}
	return files
}

func (a *agent) trigger(targets ...reconcile.Target) {
	if a.network != nil {
		a.network.Engine.Trigger(targets...)
	}
}

// summary returns the topology without its peers.
func (a *agent) summary() (t overlay.Topology) {
	if a.network != nil {
		t, _ = a.network.Tracker.Summary()
	}
	return t
}

// onChange handles a topology change. It does little for a changed peer, because every node would repeat that work.
func (a *agent) onChange(ctx context.Context, c overlay.Change) {
	for _, h := range a.hooks {
		if h.OnChange != nil {
			h.OnChange(c)
		}
	}

	a.changes.Note(c)
	switch {
	case a.changes.NoteSelf(a.opts.Node, a.summary().Self):
		a.refresh(ctx)
	case changesMTU(c):
		a.followMTU(ctx)
	}

	if a.mayHaveBackendProblems() { // the engine does not run a round for a peer that the backend omits
		a.updateStatus()
	}
}

// mayHaveBackendProblems reports whether the backend has problems with nodes, or may have had some in the last report.
func (a *agent) mayHaveBackendProblems() bool {
	problems := a.description.Problems
	return problems != nil && len(a.lastReport().Problems)+len(problems()) > 0
}

// changesMTU reports whether a changed peer has or had an advertised MTU, which a backend may limit its own MTU to.
func changesMTU(c overlay.Change) bool {
	mtus := func(peers []overlay.Peer) (all []int) {
		for _, p := range peers {
			if p.Tunnel.MTU != 0 {
				all = append(all, p.Tunnel.MTU)
			}
		}
		return all
	}
	return !slices.Equal(mtus(c.Removed), mtus(c.Added))
}

// onRound updates planner, conflist and status from the kernel, for example after a change of the host's routes or
// the underlay's MTU.
func (a *agent) onRound(ctx context.Context, r reconcile.Round) {
	logRound(a.log, r)
	for _, h := range a.hooks {
		if h.OnRound != nil {
			h.OnRound(r)
		}
	}

	if r.Looks == 0 && !a.tunnelCameUp() {
		a.updateStatus()
		return
	}

	a.faults.Set("underlay", text.Findings(codes.UnderlayInterface, "", a.underlay.Follow(), a.underlay.NotDirect()))
	a.underlay.Observe(ctx)

	a.updating.Lock()
	a.files.NoteRound(r, a.network.Engine.Status())
	a.updating.Unlock()

	if a.postponesRefresh(r) {
		a.followMTU(ctx)
		a.updateStatus()
		return
	}
	a.refresh(ctx)
}

// logRound logs changes. The engine logs failures.
func logRound(log *slog.Logger, r reconcile.Round) {
	if r.Applied+r.Deleted > 0 {
		log.Info("round", "number", r.Number, "took", r.Took, "applied", r.Applied, "deleted", r.Deleted, "held", r.Held)
	}
	if len(r.Repaired) > 0 {
		log.Info("repaired changes made by another program", "targets", strings.Join(r.Repaired, ", "))
	}
}

func (a *agent) onProblems(problems []overlay.Problem) {
	a.changes.LogProblems(a.log, problems)
	a.updateStatus()
}

// onSourceError records the current error of the source, nil if the source works.
func (a *agent) onSourceError(err error) {
	errs := text.Flatten(err)
	a.updating.Lock()
	a.sourceErrors = errs
	a.updating.Unlock()

	for _, h := range a.hooks {
		if h.OnSource != nil {
			h.OnSource(err, status.SourceDown(errs))
		}
	}

	a.updateStatus()
}

func (a *agent) sourceDown() bool {
	a.updating.Lock()
	defer a.updating.Unlock()
	return status.SourceDown(a.sourceErrors)
}
