package agent

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/cni/repair"
	"github.com/cnikit/cnikit/cni/rules"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/doctor"
	"github.com/cnikit/cnikit/overlay/agent/internal/flannel"
	"github.com/cnikit/cnikit/overlay/agent/internal/gc"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/pods"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// primary is the role of the cluster's pod network. It keeps the conflist, the pods' interfaces and rules, and their
// leases, watches the host's routes, and takes a node over from flannel.
type primary struct {
	*agent
	pods      *repair.Keeper
	rules     *rules.Keeper
	migration *flannel.Migration
	routes    *hostnet.RouteMonitor // It is nil if the backend reports conflicting routes itself.
	stranded  pods.Stranded         // The agent's lock guards it.
}

var _ role = (*primary)(nil)

func newPrimary(a *agent) (_ *primary, err error) {
	o := a.opts
	p := &primary{agent: a, migration: flannel.NewMigration(o.flannelConfig(), &a.faults)}
	p.pods = repair.NewKeeper(repair.Config{Network: o.Network, Bridge: o.files.UsedBridge()})
	p.pods.PodNames = func() map[string]string { return pods.Names(o.files) }
	p.rules, err = rules.NewKeeper(rules.Config{Network: o.Network, Bridge: o.Conflist.Bridge, Dir: o.files.RulesDir()})
	return p, err
}

func (p *primary) ownTargets() (all, essential []reconcile.Target) {
	return append(p.pods.Targets(), p.rules.Target()), []reconcile.Target{p.pods.Essential()}
}

func (p *primary) ownFeatures(ctx context.Context) (first, last []Feature) {
	migrate := func(n *Node) (Hooks, error) { return p.startMigration(ctx, n) }
	return []Feature{{Name: "flannel", Start: migrate}}, []Feature{{Name: "routes", Start: p.startRouteMonitor}}
}

func (p *primary) ownParts() map[string]func(context.Context) error {
	return map[string]func(context.Context) error{
		"pods":   func(ctx context.Context) error { return p.pods.Watch(ctx, p.trigger) },
		"rules":  func(ctx context.Context) error { return p.rules.Watch(ctx, p.trigger) },
		"leases": p.reclaimLeases,
	}
}

// trackedBackend holds the topology back during a step of -flannel. The check command prints the obstacles itself.
func (p *primary) trackedBackend(ctx context.Context) overlay.Backend {
	if p.opts.flannel == "" || p.dry {
		return p.backend
	}
	return p.migration.Gate(ctx, p.filter, p.fail)
}

func (p *primary) confirm() error { return p.opts.choice.Confirm(p.opts.files) }

func (p *primary) attaches(self overlay.Peer) bool { return p.files.Attaches(self.PodCIDRs) }

func (p *primary) hostFindings(ctx context.Context, facts status.Facts) reconcile.Findings {
	links, _ := host.Snapshot(ctx) // the targets report the error

	found := p.migration.Explain(ctx, p.addRouteFindings(call(p.description.Findings)), p.wholeTopology)
	if p.description.Findings == nil && p.converged(p.backend.Targets()...) {
		found = append(found, p.forwardingFindings()...)
	}

	ofPods := p.podFindings(ctx, links)
	return slices.Concat(
		found,
		p.underlay.HiddenGateways(),
		ofPods,
		p.targetFailures(facts),
		p.files.Findings(ctx, facts.Engine),
		p.opts.choice.Notes(p.opts.files),
		p.hostBlockers(facts, links, ofPods), // after files.Findings, whose results it reuses
	)
}

func (p *primary) check(ctx context.Context, d *doctor.Doctor, plan reconcile.Plan) {
	o := p.opts
	if p.mtu != 0 {
		d.Check("pods", fmt.Sprintf("MTU %d, after %d bytes for the tunnel", p.mtu, p.backend.Overhead()), p.notReady...)
	} else { // notReady is empty if the tunnel is at fault
		d.Fail("pods", p.notReady...)
	}
	d.Fail("plugins", p.files.RenderErrors...)
	if !slices.ContainsFunc(d.Results, func(r doctor.Result) bool { return r.Code == codes.PermissionDenied }) {
		d.Fail("plugins", p.files.Unwritable()...)
	}

	d.Targets(plan, p.obstacles())
	d.Rules(p.filter)
	d.Sysctls(plan, append([]string{p.description.Device}, o.Filter.Inside...), p.forwardingFindings() == nil)
	p.checkRoutes(d)
	if o.Source == nil { // hosts with a topology file have neither Services nor policies
		d.Note("bridge", o.choice.NetfilterFindings(o.files)...)
	}
	d.Fail("options", p.skippedHooks()...)
	d.Note("options", p.plannedNotes()...)

	links, _ := host.Links() // d.Targets reports the cause
	faults := p.podFindings(ctx, links)
	if o.files.UsedBridge() != "" {
		faults = append(faults, p.bridgeFindings(p.pods.Obstacles())...)
	}
	d.Fail("bridge", faults...)

	d.Firewall(p.firewall())
}

// want sets the desired conflist and the state of the pods' interfaces. It leaves the conflist unchanged while
// the bridge has the gateways of other Pod CIDRs, or if it cannot make a new one.
//
// A non-bridge link with the bridge's name delays only the first conflist. Later, pods may be attached, and a runtime
// cannot delete them without a conflist; STATUS reports the fault. Runtimes without STATUS (CNI 1.0) still schedule
// pods here, and their ADD fails with the plugin's error.
func (p *primary) want(ctx context.Context) {
	self := p.summary().Self
	mtu, faults := p.podMTU()
	p.mtu = mtu
	if faults == nil && p.files.UsedBridge() != "" {
		faults = p.bridgeFindings(p.pods.CheckBridge())
	}
	if faults != nil {
		p.notReady = faults
		return
	}

	if self == nil || mtu == 0 {
		return
	}
	p.notReady = p.checkIPv6MTU(self.PodCIDRs, mtu)
	if p.notReady != nil {
		return
	}

	content, err := p.files.Make(ctx, self.PodCIDRs, mtu, p.offeredServices())
	if errors.Is(err, context.Canceled) {
		return
	}

	p.pods.SetPodCIDRs(self.PodCIDRs, p.trigger)
	switch {
	case err != nil:
		p.notReady = p.files.Invalid(err)
	case p.dry || p.converged(p.pods.Essential()):
		p.pods.SetConflist(content, self.PodCIDRs)
		p.files.Set(content, self.PodCIDRs)
	}
}

// checkIPv6MTU returns a finding if the underlay's MTU is too small for IPv6 (RFC 8200, section 5). An explicit -mtu
// is checked when the flags are validated.
func (p *primary) checkIPv6MTU(podCIDRs []netip.Prefix, mtu int) reconcile.Findings {
	const minIPv6MTU = 1280
	if mtu >= minIPv6MTU || !slices.ContainsFunc(podCIDRs, func(c netip.Prefix) bool { return c.Addr().Is6() }) {
		return nil
	}

	overhead := p.backend.Overhead()
	return reconcile.Findings{{
		Code: codes.PodMTU,
		Message: fmt.Sprintf("the underlay's MTU of %d minus %d for the tunnel is %d, but pods with IPv6 need %d",
			mtu+overhead, overhead, mtu, minIPv6MTU),
		Fix: fmt.Sprintf("raise it to %d or more, or give the nodes only IPv4 Pod CIDRs", minIPv6MTU+overhead),
	}}
}

// addRouteFindings adds the conflicting routes that the backend has not reported, as a wrapper of VXLAN may.
func (p *primary) addRouteFindings(ofBackend reconcile.Findings) reconcile.Findings {
	if p.routes == nil {
		return ofBackend
	}

	found := slices.Clone(ofBackend)
	for _, route := range p.routes.Findings() {
		if !slices.ContainsFunc(ofBackend, func(f reconcile.Finding) bool { return text.SameCause(f, route) }) {
			found = append(found, route)
		}
	}
	return found
}

// forwardingFindings returns a finding for each IP family of the Pod CIDRs that the host does not forward.
func (p *primary) forwardingFindings() (found reconcile.Findings) {
	self := p.summary().Self
	if self == nil {
		return nil
	}

	link := host.LinkWith(self.Underlay).Name
	for _, cidr := range self.PodCIDRs {
		key := "net/ipv4/conf/" + link + "/forwarding"
		if cidr.Addr().Is6() {
			key = "net/ipv6/conf/all/forwarding"
		}
		if host.Setting(key) == "0" {
			found = append(found, reconcile.Finding{
				Code: codes.ForwardingOff, Subject: key,
				Message: "this host does not forward packets to its pods", Fix: "run sysctl -w " + key + "=1",
			})
		}
	}
	return slices.Compact(found)
}

// podFindings returns the faults of the pods' interfaces that the agent does not repair.
func (p *primary) podFindings(ctx context.Context, links []netif.Link) reconcile.Findings {
	files := p.opts.files
	found := slices.Concat(
		p.pods.Findings(ctx),
		p.underlay.FormerBridges(links, pods.Namer(files)),
		pods.PluginFindings(files, p.summary().Self, links),
	)

	subnets := conflist.Subnets(p.files.Wanted())
	if len(subnets) > 0 { // otherwise only the IPAM plugin knows them
		for _, cidr := range p.files.MadeFor {
			if !slices.Contains(subnets, cidr) {
				subnets = append(subnets, cidr)
			}
		}
		found = append(found, p.stranded.Findings(files, subnets, links)...)
	}

	return append(found, p.opts.choice.NetfilterFindings(files)...)
}

// bridgeFindings returns an error about the bridge as findings.
func (p *primary) bridgeFindings(err error) reconcile.Findings {
	return text.Findings(codes.BridgeUnusable, p.files.UsedBridge(), err)
}

// hostBlockers returns the faults that fail an ADD, or that would on a node without the files of an earlier agent.
func (p *primary) hostBlockers(facts status.Facts, links []netif.Link, ofPods reconcile.Findings) reconcile.Findings {
	found := append(p.files.Blockers(), facts.Failures()...)
	for _, f := range ofPods {
		if f.Code == codes.PluginUnavailable {
			found = append(found, f)
		}
	}
	if p.needsNotices() {
		found = append(found, p.faults.Of(servePart)...)
	}
	if link, ok := host.Named(links, p.files.UsedBridge()); ok && !strings.HasPrefix(link.Alias, bridge.Mark) {
		found = append(found, p.bridgeFindings(p.pods.Obstacles())...)
	}
	return status.WithLevel(reconcile.Blocker, found...)
}

func (p *primary) startMigration(ctx context.Context, n *Node) (Hooks, error) {
	if p.dry {
		return Hooks{}, nil
	}
	if err := p.migration.Start(ctx); err != nil || p.opts.flannel == "" {
		return Hooks{}, err
	}

	needed := slices.Concat(p.backend.Targets(), p.files.Needed())
	carries := func() bool { return p.converged(needed...) }
	return Hooks{
		Run:     func(ctx context.Context) error { return p.migration.Run(ctx, n.Topology, carries) },
		OnRound: func(reconcile.Round) { p.migration.Trigger() },
	}, nil
}

// startRouteMonitor looks for conflicting routes and routing rules, unless the backend does that.
func (p *primary) startRouteMonitor(n *Node) (Hooks, error) {
	if p.description.ChecksRoutes {
		return Hooks{}, nil
	}

	p.routes = &hostnet.RouteMonitor{
		Device: p.description.Device, Bridge: p.files.UsedBridge(), Resync: p.opts.engine.Resync,
	}
	written := make(chan struct{})
	start := sync.OnceFunc(func() { close(written) })

	return Hooks{
		OnChange: func(c overlay.Change) { p.routes.Update(n.Self(), c) },
		OnRound: func(r reconcile.Round) {
			if n.Self() != nil && (len(r.Failed) > 0 || p.converged(p.backend.Targets()...)) {
				start()
			}
		},
		Run: func(ctx context.Context) error {
			select {
			case <-ctx.Done():
				return nil
			case <-written: // the monitor compares other routes with the backend's
				return p.routes.Run(ctx, p.refreshSoon)
			}
		},
	}, nil
}

func (p *primary) reclaimLeases(ctx context.Context) error {
	r := gc.Reclaimer{Settings: p.opts.gc, Files: p.opts.files, Log: p.log}
	r.Run(ctx, p.files.Filled(), &p.faults)
	return nil
}

// checkRoutes reports conflicting routes. It leaves forwarding to a running agent, because the backend may enable it.
func (p *primary) checkRoutes(d *doctor.Doctor) {
	found := slices.Clone(call(p.description.Findings))
	if p.routes != nil {
		found = append(found, text.Findings(codes.StateUnreadable, "", p.routes.Scan())...)
	}
	d.Routes(append(p.addRouteFindings(found), p.underlay.HiddenGateways()...))
}
