package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	mathrand "math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/gc"
	"github.com/cnikit/cnikit/overlay/agent/internal/probe"
	"github.com/cnikit/cnikit/overlay/agent/internal/rollout"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// allFeatures returns the program's features among the built-in ones, which watch the node alongside the engine.
func (a *agent) allFeatures(ctx context.Context, endGrace chan struct{}) []Feature {
	first := []Feature{
		{Name: "probe", Start: a.startProbes},
		{Name: "gc", Start: a.sweepWith(a.opts.gc.Collector(), a.faults.Advise)},
		{Name: "check", Start: a.sweepWith(a.opts.gc.Checker(), a.faults.Warn)},
		{Name: "firewall", Start: a.startFirewall},
		{Name: "flannel", Start: func(n *Node) (Hooks, error) { return a.startMigration(ctx, n) }},
	}

	// These go last, so that they do not shift the numbers of unnamed features.
	last := []Feature{
		{Name: "routes", Start: a.startRouteMonitor},
		{Name: rollout.TrialKey, Start: a.startDirectGuard},
		{Name: "grace", Start: func(n *Node) (Hooks, error) { return a.graceHooks(n, endGrace), nil }},
	}
	return slices.Concat(first, a.opts.Features, last)
}

// migrates reports whether this agent carries out a step of -flannel. The check command prints the obstacles itself.
func (a *agent) migrates() bool { return a.opts.flannel != "" && !a.dry }

// gatedBackend returns the backend for the tracker.
func (a *agent) gatedBackend(ctx context.Context) overlay.Backend {
	if !a.migrates() {
		return a.backend
	}
	return a.migration.Gate(ctx, a.backend, func(err error) { a.fail(err) })
}

func (a *agent) startMigration(ctx context.Context, n *Node) (Hooks, error) {
	if !a.migrates() {
		return Hooks{}, nil
	}
	if err := a.migration.Start(ctx); err != nil {
		return Hooks{}, err
	}

	needed := slices.Concat(a.backend.Targets(), a.files.Needed())
	carries := func() bool { return a.converged(needed...) }
	return Hooks{
		Run:     func(ctx context.Context) error { return a.migration.Run(ctx, n.Topology, carries) },
		OnRound: func(reconcile.Round) { a.migration.Trigger() },
	}, nil
}

// gauge returns a metric without labels.
func gauge(name, help string, read func() float64) Metric {
	return Metric{Name: name, Help: help, Read: func(add func(float64, ...string)) { add(read()) }}
}

func oneIf(condition bool) float64 {
	if condition {
		return 1
	}
	return 0
}

func (a *agent) ownMetrics() []Metric {
	o := a.opts
	version, _, _ := strings.Cut(strings.TrimPrefix(o.build, o.Program+" "), " ")

	return []Metric{
		{
			Name: "cnikit_agent_info", Help: "Always 1.", Labels: []string{"node", "network", "version"},
			Read: func(add func(float64, ...string)) { add(1, o.Node, o.Network, version) },
		},
		gauge("cnikit_agent_ready", "Whether pods can be attached and /healthz succeeds.",
			func() float64 { return oneIf(a.lastReport().Ready && a.health() == nil) }),
		gauge("cnikit_agent_warnings", "Faults of this host that the agent does not repair.",
			func() float64 { return float64(len(a.lastReport().Warnings)) }),
		{
			Name: "cnikit_agent_findings", Labels: []string{"code"}, Read: a.readFindings,
			Help: "The faults counted in cnikit_agent_warnings, by finding code.",
		},
		{
			Name: "cnikit_agent_findings_by_level", Labels: []string{"level", "code"}, Read: a.readFindingsByLevel,
			Help: "All findings of the status, including blockers and notes.",
		},
		gauge("cnikit_agent_pod_mtu_bytes", "Pod MTU; 0 while it is unknown.",
			func() float64 { return float64(a.lastReport().MTU) }),
		{
			Name: "cnikit_agent_pod_addresses", Labels: []string{"family", "state"}, Read: a.readAddresses,
			Help: "Pod IPs of this node, by family and state: used or free.",
		},
	}
}

func (a *agent) readFindings(add func(float64, ...string)) {
	counts := map[string]float64{}
	for _, f := range a.lastReport().Of(reconcile.Warning, reconcile.Advisory) {
		counts[f.Code]++
	}
	for code, count := range counts {
		add(count, code)
	}
}

func (a *agent) readFindingsByLevel(add func(float64, ...string)) {
	counts := map[[2]string]float64{}
	for _, f := range a.lastReport().All() {
		counts[[2]string{f.Level.String(), f.Code}]++
	}
	for labels, count := range counts {
		add(count, labels[:]...)
	}
}

// readAddresses reports the fullest range set of each family, because a pod needs an IP from every set.
func (a *agent) readAddresses(add func(float64, ...string)) {
	free := func(f ipam.Figures) uint64 { return f.Size - f.Used }
	fullest := map[string]ipam.Figures{}
	for _, set := range a.files.Usage() {
		family := "ipv6"
		if set.Ranges[0].Range.Start.Is4() {
			family = "ipv4"
		}
		if other, ok := fullest[family]; !ok || free(set.Figures) < free(other) {
			fullest[family] = set.Figures
		}
	}

	for family, figures := range fullest {
		add(float64(figures.Used), family, "used")
		add(float64(free(figures)), family, "free")
	}
}

// checkProbes returns an error if the flags ask for pings that the agent cannot send.
func (o *options) checkProbes() error {
	if o.probeEvery == 0 {
		return nil
	}
	if err := probe.MayPing(); err != nil {
		return fmt.Errorf("-probe-interval: %w; give the agent the capability NET_RAW", err)
	}
	return nil
}

// startProbes returns the hooks for -probe-interval. They ping a few other nodes in turn while this one is ready, and
// report those that do not answer.
func (a *agent) startProbes(n *Node) (Hooks, error) {
	if a.opts.probeEvery == 0 {
		return Hooks{}, nil
	}

	p := &probe.Prober{Size: a.opts.probePeers, Backend: a.description, Log: a.log}
	run := func(ctx context.Context) error {
		if err := a.opts.checkProbes(); errors.Is(err, fs.ErrPermission) {
			a.faults.Advise("probe", text.Findings(codes.PingNotPermitted, "NET_RAW", err))
			return nil
		}

		// Start at a random position, so that the agents do not all ping the same node.
		for position := mathrand.IntN(1 << 20); wait.Sleep(ctx, a.opts.probeEvery); position += p.Size {
			if a.lastReport().Ready {
				p.Visit(ctx, n.Topology(), position)
				a.updateStatus()
			}
		}
		return nil
	}

	return Hooks{Run: run, Problems: p.Problems, Metrics: []Metric{
		{
			Name: "cnikit_probe_pings_total", Help: "Pings to other nodes by result: answered or lost.",
			Labels: []string{"result"},
			Read: func(add func(float64, ...string)) {
				counts := p.Counts()
				add(float64(counts.Answered), "answered")
				add(float64(counts.Lost), "lost")
			},
		},
		gauge("cnikit_probe_round_trip_seconds_total", "Sum of the round-trip times of answered pings.",
			func() float64 { return p.Counts().Waited.Seconds() }),
		gauge("cnikit_probe_unreachable_peers", "Nodes that did not answer their last probe.",
			func() float64 { return float64(len(p.Problems())) }),
	}}, nil
}

// sweepWith returns the Start function of a feature that repeats GC or CHECK, or nil if the sweeper is off.
func (a *agent) sweepWith(s *gc.Sweeper, report func(string, reconcile.Findings)) func(*Node) (Hooks, error) {
	if s.Every == 0 {
		return nil
	}

	counter := Metric{
		Name: "cnikit_" + s.Name + "_results_total", Help: s.Counted + ", by result: " + strings.Join(s.Results, ", ") + ".",
		Labels: []string{"result"},
		Read: func(add func(float64, ...string)) {
			for _, result := range s.Results {
				add(float64(s.Count(result)), result)
			}
		},
	}

	return func(*Node) (Hooks, error) {
		return Hooks{Metrics: []Metric{counter}, Run: func(ctx context.Context) error {
			for wait.Sleep(ctx, s.Every) {
				if !a.lastReport().Ready { // conflist or plugins may be missing
					continue
				}

				found := s.Sweep(ctx, a.log)
				if ctx.Err() == nil {
					report(s.Name, found)
				}
			}
			return nil
		}}, nil
	}
}

// startRouteMonitor looks for conflicting routes and routing rules, unless the backend does that.
func (a *agent) startRouteMonitor(n *Node) (Hooks, error) {
	if a.description.ChecksRoutes {
		return Hooks{}, nil
	}

	a.routes = &hostnet.RouteMonitor{
		Device: a.description.Device, Bridge: a.files.UsedBridge(), Resync: a.opts.engine.Resync,
	}
	written := make(chan struct{})
	start := sync.OnceFunc(func() { close(written) })

	return Hooks{
		OnChange: func(c overlay.Change) { a.routes.Update(n.Self(), c) },
		OnRound: func(r reconcile.Round) {
			if n.Self() != nil && (len(r.Failed) > 0 || a.converged(a.backend.Targets()...)) {
				start()
			}
		},
		Run: func(ctx context.Context) error {
			select {
			case <-ctx.Done():
				return nil
			case <-written: // the monitor compares other routes with the backend's
				return a.routes.Run(ctx, a.refreshSoon)
			}
		},
	}, nil
}

// firewallInterval is the time between checks of the firewall and the drop counters. A check reads the nftables rules
// only if they have changed.
const firewallInterval = 6 * time.Second

// startFirewall reports the packets that the host's firewall or our own rules drop.
func (a *agent) startFirewall(*Node) (Hooks, error) {
	run := func(ctx context.Context) error {
		var ofForward reconcile.Findings
		for tracked := ""; wait.Tick(ctx, firewallInterval); {
			if reason := a.backend.Tracked(); reason != tracked {
				tracked = reason
				a.log.Info("connection tracking of the tunnel has changed", "tracked", reason != "", "reason", reason)
			}

			// After an error the last results stay; the targets report rules that cannot be read.
			found, _ := a.firewallFindings()
			drops, _ := a.backend.Drops()
			a.faults.Warn("firewall", slices.Concat(found, unknownSources(drops)))
			if current := a.backend.ForwardFindings(); !slices.Equal(current, ofForward) {
				ofForward = current
				a.refreshSoon()
			}

			if a.description.Encrypted { // only such a tunnel drops them
				a.faults.Warn("clients", untranslatedClients(drops))
			} else {
				a.faults.Advise("clients", untranslatedClients(drops))
			}
		}
		return nil
	}

	// The first report must have a blocker of the forward rules, or the rollout would go on. check asks by itself.
	findings := a.backend.ForwardFindings
	if a.dry {
		findings = nil
	}

	return Hooks{Run: run, Findings: findings, Metrics: []Metric{
		{
			Name: "cnikit_filter_dropped_packets_total", Labels: []string{"sender"},
			Help: "Packets to the tunnel that the agent's rules have dropped, by sender: unknown, pod or client.",
			Read: func(add func(float64, ...string)) {
				if drops, err := a.backend.Drops(); err == nil {
					add(float64(drops.OfUnknownSources), "unknown")
					add(float64(drops.OfPods), "pod")
					add(float64(drops.OfClients), "client")
				}
			},
		},
		gauge("cnikit_filter_tunnel_tracked", "Whether conntrack tracks tunnel packets.",
			func() float64 { return oneIf(a.backend.Tracked() != "") }),
	}}, nil
}

func (a *agent) firewallObstacles() ([]filter.Obstacle, error) {
	const samplePod = "veth00000000"
	return a.backend.Obstacles(cmp.Or(a.opts.files.UsedBridge(), samplePod), a.description.Device)
}

// firewallFindings returns a finding for each of the host's chains that drops the network's packets.
func (a *agent) firewallFindings() (found reconcile.Findings, err error) {
	obstacles, err := a.firewallObstacles()

	flags := map[string]string{
		"SkipAcceptForward": ", or run the agent with -accept-forward",
		"Tracking":          ", or run the agent with -track-tunnel=auto",
	}
	for _, o := range obstacles {
		f := o.Finding
		if !a.opts.Filter.SkipAcceptForward && o.Legacy {
			f.Fix += "; -accept-forward does not change the rules of iptables-legacy"
		}
		f.Fix += flags[o.Option]
		found = append(found, f)
	}
	return found, err
}

// unknownSources returns a finding if the source filter has dropped packets lately.
func unknownSources(drops filter.Drops) reconcile.Findings {
	if len(drops.Sources) == 0 {
		return nil
	}
	return reconcile.Findings{{
		Code: codes.UnknownTunnelSource, Subject: "source filter",
		Message: "the source filter drops tunnel packets from addresses that do not belong to nodes: " +
			someOf(drops.Sources),
		Fix: "if a node is behind NAT, set its public address to the translated address, " +
			"or run the agent with -source-filter=false",
	}}
}

// untranslatedClients returns a finding if routed clients have lately been refused the tunnel address.
func untranslatedClients(drops filter.Drops) reconcile.Findings {
	if len(drops.Untranslated) == 0 {
		return nil
	}
	return reconcile.Findings{{
		Code: codes.UntranslatedClient, Subject: "routed clients",
		Message: "clients that route through this node may not reach pods on other nodes, " +
			"because the policies are not loaded yet, " +
			"or because an ingress rule allows this node's tunnel address but not these clients: " + someOf(drops.Untranslated),
		Fix: "route each Pod CIDR to its own node, " +
			"or add the clients to each ingress ipBlock that contains the tunnel address",
	}}
}

// someOf names the first few addresses.
func someOf(all []netip.Addr) string {
	const named = 3
	var some []string
	for _, addr := range all[:min(len(all), named)] {
		some = append(some, addr.String())
	}
	if len(all) > named {
		some = append(some, "and more")
	}
	return strings.Join(some, ", ")
}

func (a *agent) startDirectGuard(n *Node) (Hooks, error) {
	o := a.opts
	if a.dry || o.underlay.Direct == "never" || !a.description.TunnelAddresses {
		return Hooks{}, nil
	}

	g := &rollout.DirectGuard{
		Node: n, Mode: o.underlay.Direct, Device: a.description.Device, Obstacles: a.firewallObstacles,
	}
	waiver := o.flags.Lookup("interrupt-traffic") // a flag of the program, like all that choose a tunnel
	g.Begin(o.StatusFile, waiver != nil && waiver.Value.String() == "true")

	return Hooks{Run: a.afterBackend(g.Run), Findings: g.Blockers, Details: func() any { return g.OnTrial() }}, nil
}

func (a *agent) graceHooks(n *Node, endGrace chan struct{}) Hooks {
	d := a.description
	if d.DeviceKind != "vxlan" || !d.TunnelAddresses {
		return Hooks{}
	}

	monitor := func(ctx context.Context) { rollout.MonitorGrace(ctx, n, d.Packets, endGrace, a.log) }
	return Hooks{Run: a.afterBackend(monitor)}
}

// afterBackend returns a hook that calls run once the backend has applied the source's nodes, or failed to.
func (a *agent) afterBackend(run func(context.Context)) func(context.Context) error {
	names := targetNames(a.backend.Targets())
	pending := func(t reconcile.TargetStatus) bool {
		return !t.Converged && len(t.Failing)+len(t.Waiting) == 0 && slices.Contains(names, t.Name)
	}

	return func(ctx context.Context) error {
		for wait.Sleep(ctx, 250*time.Millisecond) {
			r := a.lastReport()
			if r.Ready && !r.Stale && !r.Inherited && !slices.ContainsFunc(a.network.Engine.Status().Targets, pending) {
				run(ctx)
				break
			}
		}
		return nil
	}
}
