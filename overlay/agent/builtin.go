package agent

import (
	"context"
	"errors"
	"io/fs"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/agent/internal/doctor"
	"github.com/cnikit/cnikit/overlay/agent/internal/gc"
	"github.com/cnikit/cnikit/overlay/agent/internal/probe"
	"github.com/cnikit/cnikit/overlay/agent/internal/rollout"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/reconcile"
)

// allFeatures returns the program's features among the built-in ones, which watch the node alongside the engine.
func (a *agent) allFeatures(ctx context.Context, endGrace chan struct{}) []Feature {
	ownFirst, ownLast := a.role.ownFeatures(ctx)
	first := []Feature{
		{Name: "probe", Start: a.startProbes},
		{Name: "gc", Start: a.sweepWith(a.opts.gc.Collector())},
		{Name: "check", Start: a.sweepWith(a.opts.gc.Checker())},
		{Name: "firewall", Start: a.startFirewall},
	}

	// These go last, so that they do not shift the numbers of unnamed features.
	last := []Feature{
		{Name: rollout.TrialKey, Start: a.startDirectGuard},
		{Name: "grace", Start: func(n *Node) (Hooks, error) { return a.graceHooks(n, endGrace), nil }},
	}
	return slices.Concat(first, ownFirst, a.opts.Features, ownLast, last)
}

// startProbes returns the hooks for -probe-interval.
func (a *agent) startProbes(n *Node) (Hooks, error) {
	o := a.opts
	if o.probeEvery == 0 {
		return Hooks{}, nil
	}

	p := &probe.Prober{Every: o.probeEvery, Size: o.probePeers, Backend: a.description, Log: a.log}
	run := func(ctx context.Context) error {
		if err := o.checkProbes(); errors.Is(err, fs.ErrPermission) {
			a.faults.Advise("probe", text.Findings(codes.PingNotPermitted, "NET_RAW", err))
			return nil
		}

		p.Run(ctx, a.reporter, n.Topology, a.updateStatus)
		return nil
	}
	return Hooks{Run: run, Problems: p.Problems, Metrics: probeMetrics(p)}, nil
}

// sweepWith returns the Start function of a feature that repeats GC or CHECK, or nil if the sweeper is off.
func (a *agent) sweepWith(s *gc.Sweeper) func(*Node) (Hooks, error) {
	if s.Every == 0 {
		return nil
	}

	run := func(ctx context.Context) error {
		s.Run(ctx, a.reporter, &a.faults, a.log)
		return nil
	}
	return func(*Node) (Hooks, error) { return Hooks{Run: run, Metrics: []Metric{sweepMetric(s)}}, nil }
}

func (a *agent) firewall() doctor.Firewall {
	return doctor.Firewall{
		Backend: a.filter, Description: a.description, Bridge: a.opts.files.UsedBridge(),
		AcceptsForward: !a.opts.filterConfig().SkipAcceptForward,
	}
}

// startFirewall reports the packets that the host's firewall or our own rules drop.
func (a *agent) startFirewall(*Node) (Hooks, error) {
	if a.filter == nil {
		return Hooks{}, nil
	}

	hooks := Hooks{Metrics: filterMetrics(a.filter), Run: func(ctx context.Context) error {
		a.firewall().Watch(ctx, &a.faults, a.log)
		return nil
	}}

	if !a.dry { // check asks by itself.
		hooks.Findings = func() reconcile.Findings {
			// Every closed host has this note, whether or not the cluster has a load balancer.
			return slices.DeleteFunc(a.filter.ForwardFindings(), func(f reconcile.Finding) bool {
				return f.Code == codes.LoadBalancerClosed
			})
		}
	}
	return hooks, nil
}

func (a *agent) startDirectGuard(n *Node) (Hooks, error) {
	o := a.opts
	if a.dry || o.underlay.Direct == "never" || !a.description.TunnelAddresses {
		return Hooks{}, nil
	}

	g := &rollout.DirectGuard{
		Node: n, Mode: o.underlay.Direct, Device: a.description.Device, Obstacles: a.firewall().Obstacles,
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
