package agent

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/probe"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
	"github.com/cnikit/cnikit/reconcile"
)

// directFeature is the key in the status file that tells the next agent whether the direct routes were still on trial.
const directFeature = "directRoutesOnTrial"

// A directGuard tries the direct routes after a start. Many networks drop packets with pod IPs, which no node can see
// in its own kernel.
type directGuard struct {
	agent *agent
	node  *Node

	tunneled map[netip.Prefix]bool             // the routes of the earlier agent's tunnel
	resumed  bool                              // the earlier agent's trial had not ended
	onTrial  atomic.Bool                       // peers may have left the tunnel, so the rollout waits for their answers
	firewall atomic.Pointer[reconcile.Finding] // why this host drops the packets of direct routes, or nil
}

func (a *agent) startDirectGuard(n *Node) (Hooks, error) {
	if a.dry || a.opts.underlay.Direct == "never" || !a.description.TunnelAddresses {
		return Hooks{}, nil
	}

	earlier, _ := status.Read(a.opts.StatusFile) // absent after a boot
	g := &directGuard{agent: a, node: n, tunneled: host.RoutedVia(cmp.Or(earlier.Device, a.description.Device))}
	g.resumed, _ = earlier.Features[directFeature].(bool)

	waiver := a.opts.flags.Lookup("interrupt-traffic") // a flag of the program, like all that choose a tunnel
	if waiver == nil || waiver.Value.String() != "true" {
		g.onTrial.Store(g.resumed || len(g.tunneled) > 0)
	}
	return Hooks{Run: g.run, Findings: g.blockers, Details: func() any { return g.onTrial.Load() }}, nil
}

func (g *directGuard) blockers() reconcile.Findings {
	if !g.onTrial.Load() {
		return nil
	}

	if cause := g.firewall.Load(); cause != nil {
		return reconcile.Findings{{
			Level: reconcile.Blocker, Code: codes.DirectRoutesBlocked, Subject: "-direct",
			Message: "this host's firewall blocks the new direct routes; packets are dropped by " + cause.Subject,
			Fix: "roll back, or let the firewalls of all nodes forward packets from the cluster's Pod CIDRs and nodes; " +
				"see " + advice.RepoURL + "docs/run/prepare-hosts.md#firewalls",
		}}
	}
	return reconcile.Findings{{
		Level: reconcile.Blocker, Code: codes.DirectRoutesBlocked, Subject: "-direct",
		Message: "the other nodes have not answered over the new direct routes",
		Fix: "if this persists, roll back; " +
			"if only pings between the Pod CIDRs are filtered, allow them (or, with cnikit's chart, set interruptTraffic)",
	}}
}

// run probes until the direct routes have proved to work.
func (g *directGuard) run(ctx context.Context) error {
	if !g.agent.awaitBackend(ctx) {
		return nil
	}

	const patience, maxPause = 2, 30 * time.Second // on a new cluster, the other agents may still be starting
	for attempt := 0; wait.Sleep(ctx, min(time.Duration(attempt)*time.Second, maxPause)); attempt++ {
		t := g.node.Topology()
		if t.Self == nil {
			continue
		}

		sample := probe.Sample(g.candidates(t), 0)
		if g.onTrial.Load() && !g.checkFirewall() {
			continue
		}

		reached, blocked := probe.Reach(ctx, *t.Self, sample)
		mostAnswer := 2*len(reached) > len(sample)
		if mostAnswer {
			g.endTrial()
		}
		if len(reached) == 0 && len(blocked) == 0 { // a cloud's firewall may drop the probes on the underlay too
			blocked = sample
		}

		if len(blocked) == 0 {
			g.node.Warn("", nil)
		} else if g.onTrial.Load() || attempt >= patience {
			g.node.Warn("", g.warning(blocked[0]))
		}
		if mostAnswer && len(blocked) == 0 {
			break
		}
	}
	return nil
}

// checkFirewall reports whether this host's firewall passes the packets of direct routes. The probes cannot tell,
// because they run between the hosts and never meet a FORWARD chain.
func (g *directGuard) checkFirewall() bool {
	var cause *reconcile.Finding
	obstacles, _ := g.agent.firewallObstacles() // unreadable rules leave the decision to the probes
	if i := slices.IndexFunc(obstacles, func(o filter.Obstacle) bool { return o.Direct }); i >= 0 {
		cause = &obstacles[i].Finding
	}

	if g.firewall.Swap(cause) != cause {
		g.node.Refresh()
	}
	return cause == nil
}

// candidates returns the peers that have left the tunnel. If none has to, it ends the trial, and returns all direct
// peers.
func (g *directGuard) candidates(t overlay.Topology) []overlay.Peer {
	inTunnel := func(peer overlay.Peer, routes map[netip.Prefix]bool) bool {
		return slices.ContainsFunc(peer.PodCIDRs, func(cidr netip.Prefix) bool {
			canLeave := hostnet.DirectGateway(*t.Self, peer, cidr.Addr()).IsValid()
			return routes[cidr] && canLeave
		})
	}

	var direct, moving []overlay.Peer
	for _, peer := range t.Peers {
		if peer.Path != overlay.Direct || !probe.ShareFamily(*t.Self, peer) {
			continue
		}
		direct = append(direct, peer)
		if g.resumed || inTunnel(peer, g.tunneled) {
			moving = append(moving, peer)
		}
	}
	if len(moving) == 0 {
		g.endTrial()
		return direct
	}

	// A peer whose new route has failed would answer through the tunnel.
	current := host.RoutedVia(g.agent.description.Device)
	return slices.DeleteFunc(moving, func(peer overlay.Peer) bool { return inTunnel(peer, current) })
}

func (g *directGuard) endTrial() {
	if g.onTrial.Swap(false) {
		g.node.Refresh()
	}
}

func (g *directGuard) warning(silent overlay.Peer) reconcile.Finding {
	return reconcile.Finding{
		Code: codes.DirectRoutesBlocked, Subject: "-direct",
		Message: fmt.Sprintf("-direct=%s: nodes such as %q do not answer pings over the pod network",
			g.agent.opts.underlay.Direct, silent.Name),
		Fix: "if their agents are running, use -direct=never (Helm value directRoutes), or allow packets with pod IPs, " +
			"including pings, in the network, the firewalls and rp_filter",
	}
}

// awaitBackend waits until the backend has applied the source's nodes, or failed to. It returns false if ctx ends.
func (a *agent) awaitBackend(ctx context.Context) bool {
	names := targetNames(a.backend.Targets())
	pending := func(t reconcile.TargetStatus) bool {
		return !t.Converged && len(t.Failing)+len(t.Waiting) == 0 && slices.Contains(names, t.Name)
	}

	for wait.Sleep(ctx, 250*time.Millisecond) {
		r := a.lastReport()
		if r.Ready && !r.Stale && !r.Inherited && !slices.ContainsFunc(a.network.Engine.Status().Targets, pending) {
			return true
		}
	}
	return false
}
