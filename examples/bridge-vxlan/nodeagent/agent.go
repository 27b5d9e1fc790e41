package nodeagent

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/rules"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/filter"
	policykube "github.com/cnikit/cnikit/overlay/policy/kube"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

func runCommand() command {
	return command{
		name:  "run",
		usage: "-node name [flags]",
		about: "keep tunnel, routes, conflist and plugins as they should be, until it is ended",
		text: `
Keeps the pod network of this node in line with the list of nodes, and repairs foreign
changes: the VXLAN device with its routes, neighbours and forwarding entries, the bridge
that the plugin has made, the conflist, and with -bin-dir the plugins. Whatever happens to
the agent, all of that stays.

The nodes are read from a file, or with "-source kube" from the Kubernetes API, which needs
the rights get, list and watch on nodes. An agent that starts without its source uses the
last nodes, from -cache-file, and reports them as stale.

One agent of a network runs on a host; another one waits a few seconds for it to end.

With a template that cannot be used the conflist of the network that is there stays as it
is, with a warning; the first one is held back.

The status file shows in JSON whether pods can be attached ("ready"), why not ("reason"),
and everything that is wrong, with other nodes too, and with this host where the agent does
not mend it ("warnings"). The conflist names it, so that the runtime asks it as well.

A node that is not ready restarts no container, and after five minutes Kubernetes evicts
its pods. So it is not ready only where no pod can be attached: without a Pod CIDR, an
address, a tunnel device, plugins or a conflist. Other causes of lost packets are warnings.

The conflist lists the versions of CNI that all its plugins speak. The agent runs VERSION
on the plugins in -bin-dir; a foreign plugin without an answer counts as older than 1.1.0.`,
		flags: func(o *options, f *flag.FlagSet, env environment) {
			o.sourceFlags(f, env)
			o.nameFlags(f)
			f.Lookup("conflist").Usage += "; the file is the agent's, which replaces any existing file"
			o.contentFlags(f)
			o.statusFlag(f, "`file` below /run that records whether the node is ready, and why not; if empty, it is neither written nor named in the conflist")
			f.StringVar(&o.binDir, "bin-dir", "", "`directory` to keep the plugins in, "+defaultBinDir+" as a rule (default: none, for plugins that are installed by other means)")
			o.executablesFlag(f)
			o.serveFlag(f)
			o.httpFlags(f)
			o.logFlags(f)
			o.gcFlags(f)
			o.featureFlags(f)
			o.deviceFlags(f)
			o.underlayFlags(f)
			o.port = 4789
			f.Var((*number)(&o.port), "port", "UDP port `number` of the tunnel; for a change see -advertise and -tunnel-grace")
			f.BoolVar(&o.masquerade, "masquerade", true, "give the packets that pods send out of the cluster, also to nodes, the address of this node")
			f.Var(&o.keepSource, "keep-source", "`prefixes` outside of the cluster, with commas, that see the addresses of pods all the same")
			f.BoolVar(&o.sourceFilter, "source-filter", true, "accept packets of the tunnel from the nodes of the cluster only")
			f.Var((*number)(&o.mtu), "mtu", "MTU of tunnel and pods in `bytes`; 0: derived from the underlay")
			o.resync = time.Minute
			f.Var((*interval)(&o.resync), "resync", "`duration` between full looks without a cause; negative: never")
		},
		checks: []func(options) error{
			options.validateNode, options.validateSource, options.validateUnderlay, options.validateStatus, options.validateExecutables,
			options.validateConflist, options.validateTunnel, options.validateNetwork, options.validateBridge, options.validateCache,
			options.validateHTTP, options.validateLog, options.validateGC,
		},
		run: func(ctx context.Context, o options, env environment) error {
			if err := cmp.Or(checkPrivileges(), o.checkExecutables()); err != nil {
				return err
			}
			a, err := newAgent(o, o.newLog(env.stderr))
			if err != nil {
				return err
			}
			return a.run(ctx)
		},
	}
}

// The targets after the data path, whose phases are below eight.
const (
	bridgePhase      = 8
	executablesPhase = 9
	conflistPhase    = 10
	statusPhase      = 11
)

// agent connects the parts of the program.
type agent struct {
	opts options
	log  *slog.Logger

	network     *overlay.Agent // connects the next four
	source      overlay.Source
	tracker     *overlay.Tracker
	backend     *vxlan.Backend
	filter      *filter.Backend // wraps backend
	gateways    *gateways
	bridge      *reconcile.Table[string, bridgeState]
	podMTU      *reconcile.Table[string, mtuRange]
	rules       *rules.Keeper
	executables *install.Executables // nil: other means install the plugins
	conflist    *install.Files
	status      *install.Files // nil: no status file
	engine      *reconcile.Engine
	hooks       []hooks // of the features
	metrics     agentMetrics

	publisher *policykube.Publisher // nil without -network-policy-publish

	reported  atomic.Pointer[report] // the last one, for readers that must not wait
	portBusy  atomic.Bool            // of -http
	changedAt sync.Map               // name of a node to the time of its last change
	stalled   sync.Map               // name of an optional part that does not run to its warning

	local    overlay.Local  // facts that the planner has; only the start and rounds use it
	standing []netip.Prefix // Pod CIDRs that an earlier agent has set up; only the start and rounds use it
	looked   bool

	problems map[string]bool // messages that were logged last
	self     *overlay.Peer   // at the last change; only the tracker's callbacks use it

	updating sync.Mutex     // guards conflist and status
	trouble  []error        // current errors of the source
	unfit    string         // why a conflist cannot attach pods
	flaw     string         // why the agent cannot make a new conflist, while the present one still works
	kept     []byte         // the present conflist; nil: not needed yet, or absent
	madeFor  []netip.Prefix // Pod CIDRs of the present conflist; nil: unknown
	logged   *report        // last logged readiness; nil: not logged yet
	warnings []string       // current warnings of this host

	mtu     int             // of pods, at the last update
	fine    map[string]bool // targets that the status reports as converged
	linkHas []netip.Prefix  // addresses of -underlay-interface

	cacheError, advertiseError, linkError error // current failures, which are warnings
	eventError, conditionError            error // likewise

	restored chan struct{} // closed when podAdded has run for the recorded pods

	wantedBridge *bridgeState // nil: unknown
	marksPorts   atomic.Bool  // the conflist has cnikit-bridge

	agree   func(conflist []byte) ([]byte, error) // on CNI versions; set while the agent runs
	discord string                                // logged reason why the conflist lacks versions

	full         func() []string // returns warnings of ranges without a free address; set while the agent runs
	fullFindings []string
	before       *report // report of an earlier run, until newer data arrives; nil: absent, or not ready
}

func newAgent(opts options, log *slog.Logger) (*agent, error) {
	a := &agent{opts: opts, log: log, fine: map[string]bool{}, restored: make(chan struct{})}
	if err := a.addTargets(); err != nil {
		return nil, err
	}
	var err error
	if a.source, err = a.newSource(); err != nil {
		return nil, err
	}
	if err := a.startFeatures(); err != nil {
		return nil, err
	}
	a.network, err = overlay.NewAgent(a.source, a.filter, overlay.RunOptions{
		Tracker: overlay.TrackerOptions{
			Local:      overlay.Local{NodeName: opts.node},
			Policy:     opts.policy(opts.within),
			OnChange:   a.onChange,
			OnProblems: a.onProblems,
			OnError:    func(err error) { log.Error("topology refused", "error", err) },
		},
		Engine: reconcile.Options{Targets: a.targets(), Resync: opts.resync, HoldFor: opts.holdFor, Log: log, OnRound: a.onRound},
		Cache:  a.cache(),
	})
	if err != nil {
		return nil, err
	}
	a.tracker, a.engine = a.network.Tracker, a.network.Engine
	return a, a.startMetrics()
}

func (a *agent) addTargets() (err error) {
	o := a.opts
	if a.backend, err = vxlan.New(o.tunnel()); err != nil {
		return err
	}
	if a.filter, err = filter.New(a.backend, o.filter()); err != nil {
		return err
	}
	a.gateways, a.bridge = newGateways(o.bridge), newBridge(o.bridge, o.network)
	a.podMTU = newPodMTU(o.bridge, o.network, &a.marksPorts)
	if a.rules, err = o.newKeeper(); err != nil {
		return err
	}
	if o.binDir != "" {
		if a.executables, err = o.newExecutables(executablesPhase); err != nil {
			return err
		}
	}
	a.conflist, err = install.NewFiles("conflist", o.confDir, install.Options{
		Names: []string{o.conflist, o.conflist + asideSuffix}, MakeDir: true, Phase: conflistPhase, After: a.needed(),
	})
	if err != nil || o.status == "" {
		return err
	}
	a.status, err = install.NewFiles("status", filepath.Dir(o.status), install.Options{
		Names: []string{filepath.Base(o.status)}, MakeDir: true, Phase: statusPhase,
	})
	return err
}

// needed returns the targets that every pod needs; faults of single peers do not matter. The
// conflist waits for these targets.
func (a *agent) needed() []reconcile.Target {
	needed := append(a.backend.Essential(), a.gateways)
	if a.executables != nil {
		needed = append(needed, a.executables)
	}
	return needed
}

// targets returns the targets besides the backend's.
func (a *agent) targets() []reconcile.Target {
	targets := []reconcile.Target{a.gateways, a.bridge, a.podMTU, a.rules.Target()}
	if a.executables != nil {
		targets = append(targets, a.executables)
	}
	targets = append(targets, a.conflist)
	if a.status != nil {
		targets = append(targets, a.status)
	}
	for _, h := range a.hooks {
		targets = append(targets, h.targets...)
	}
	return targets
}

// run returns when ctx ends or a part of the agent fails.
func (a *agent) run(ctx context.Context) error {
	unlock, err := a.opts.lock(ctx, a.log)
	if err != nil {
		if ctx.Err() != nil {
			return nil
		}
		return err
	}
	defer unlock()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer a.backend.Close() //nolint:errcheck // the network stays
	if err := a.prepare(ctx); err != nil {
		return err
	}
	a.refresh()
	var parts sync.WaitGroup
	for name, run := range a.parts() {
		parts.Go(func() {
			if err := run(ctx); err != nil {
				cancel(fmt.Errorf("%s: %w", name, err))
			}
		})
	}
	parts.Wait()
	if err := context.Cause(ctx); !errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}

// prepare reads the state of the host that the first topology depends on.
func (a *agent) prepare(ctx context.Context) error {
	if a.before = a.lastWords(); a.before != nil {
		a.madeFor = a.before.PodCIDRs
	}
	versions := a.opts.newVersions()
	a.agree = func(conflist []byte) ([]byte, error) { return a.opts.agree(ctx, versions, conflist) }
	a.full = func() []string { return a.fullRanges(ctx) }
	if err := a.followInterface(); err != nil {
		return err
	}
	a.lookAround()
	return nil
}

// parts returns the functions that run concurrently.
func (a *agent) parts() map[string]func(context.Context) error {
	parts := map[string]func(context.Context) error{
		"network": a.network.Run,
		"bridge":  a.watchLinks,
		"rules":   func(ctx context.Context) error { return a.rules.Watch(ctx, a.engine.Trigger) },
		"http":    a.serveHTTP,
		"socket":  a.serveControl,
		"plugins": a.servePlugins,
		"files":   func(ctx context.Context) error { return install.WatchFiles(ctx, a.log, a.files()) },
	}
	for _, h := range a.hooks {
		if h.run != nil {
			parts[h.name] = func(ctx context.Context) error { return a.persist(ctx, h.name, longestRetry, h.run) }
		}
	}
	return parts
}

// watchLinks triggers the bridge targets when a network manager may have changed the bridge, or a pod has ended.
func (a *agent) watchLinks(ctx context.Context) error {
	host, err := netif.Current()
	if err != nil {
		return err
	}
	defer host.Close()
	return host.Watch(ctx, func() { a.engine.Trigger(a.gateways, a.bridge, a.podMTU, a.rules.Target()) })
}

// files returns all files that the agent keeps or reads, with a function to call after a change.
// One watcher serves all, because a node grants few watchers.
func (a *agent) files() map[string]func() {
	files := map[string]func(){}
	add := func(look func(), paths ...string) {
		for _, path := range paths {
			files[path] = look
		}
	}
	look := func(t reconcile.Target) func() { return func() { a.engine.Trigger(t) } }
	add(look(a.conflist), a.opts.conflistPath(), a.opts.asidePath())
	add(look(a.conflist), a.opts.otherPlugins()...)
	if a.executables != nil {
		for _, name := range a.opts.brought() {
			add(look(a.executables), filepath.Join(a.opts.binDir, name))
		}
	}
	for _, h := range a.hooks {
		maps.Copy(files, h.files)
	}
	if a.status != nil {
		add(look(a.status), a.opts.status)
	}
	if topology, ok := a.source.(*file.Source); ok {
		add(topology.Look, a.opts.topology)
	}
	return files
}

// onChange avoids work for a changed peer, because every node of the cluster would do it.
func (a *agent) onChange(c overlay.Change) {
	a.metrics.topology.OnChange(c)
	a.noteChange(c)
	t, _ := a.tracker.Summary()
	before := a.self
	a.self = t.Self
	if before == nil || t.Self == nil || !before.Equal(*t.Self) {
		a.changedAt.Store(a.opts.node, time.Now())
		a.refresh()
	} else if a.opts.minimumMTU {
		a.update()
	}
}

// onRound updates planner, conflist and status from the kernel, for example after a change of the
// host's routes or the underlay's MTU.
func (a *agent) onRound(r reconcile.Round) {
	logRound(a.log, r)
	a.metrics.engine.OnRound(r)
	if r.Looks == 0 {
		a.updateStatus()
		return
	}
	a.setFault(&a.linkError, errors.Join(a.followInterface(), a.notDirect()))
	a.lookAround()
	a.refresh()
}

// logRound logs changes. The engine logs failures.
func logRound(log *slog.Logger, r reconcile.Round) {
	if r.Applied+r.Deleted > 0 {
		log.Info("round", "number", r.Number, "took", r.Took, "applied", r.Applied, "deleted", r.Deleted, "held", r.Held)
	}
	if len(r.Repaired) > 0 {
		log.Info("changes of another program are repaired", "targets", strings.Join(r.Repaired, ", "))
	}
}

// update sets the desired content of conflist and status. Unchanged content is not written.
func (a *agent) update() {
	if a.opts.dry {
		return
	}
	a.updating.Lock()
	defer a.updating.Unlock()
	topology, _ := a.tracker.Summary()
	a.wantNetwork(topology)
	a.advertise()
	a.wantStatus(topology, a.mtu)
}

// wantNetwork sets the desired conflist and bridge.
//
// A "bridge" of another kind delays only the first conflist. Later, pods may be attached, and a
// runtime without a conflist cannot delete them; STATUS reports the fault. Runtimes without STATUS
// (CNI 1.0) still schedule pods here, and their ADD fails with the plugin's error.
func (a *agent) wantNetwork(topology overlay.Topology) {
	a.mtu = a.backend.MTU()
	if reason := badBridge(a.opts.bridge); reason != "" {
		a.unfit = reason
	} else if topology.Self != nil && a.mtu != 0 {
		a.wantConflist(*topology.Self, a.mtu)
	}
}

// refresh is update with new warnings.
func (a *agent) refresh() {
	a.lookForWarnings()
	a.update()
}

// updateStatus is the part of update that other nodes affect.
func (a *agent) updateStatus() {
	a.updating.Lock()
	defer a.updating.Unlock()
	topology, _ := a.tracker.Summary()
	a.wantStatus(topology, a.mtu)
}
