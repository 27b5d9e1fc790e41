package rollout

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

// TrialKey is the key in the status file that tells the next agent whether the direct routes were still on trial.
const TrialKey = "directRoutesOnTrial"

// A DirectGuard tries the direct routes after a start, because many networks drop packets with pod IPs.
type DirectGuard struct {
	Node      Node
	Mode      string                            // the value of -direct
	Device    string                            // of the tunnel
	Obstacles func() ([]filter.Obstacle, error) // of the host's firewall

	tunneled map[netip.Prefix]bool             // the routes of the earlier agent's tunnel
	resumed  bool                              // the earlier agent's trial had not ended
	onTrial  atomic.Bool                       // peers may have left the tunnel, so the rollout waits for their answers
	firewall atomic.Pointer[reconcile.Finding] // why this host drops the packets of direct routes, or nil
}

// Begin notes the routes that the earlier agent has left, so it must precede the backend's first write. If the trial is
// waived, the guard only warns.
func (g *DirectGuard) Begin(statusFile string, waived bool) {
	earlier, _ := status.Read(statusFile) // absent after a boot
	g.tunneled = host.RoutedVia(cmp.Or(earlier.Device, g.Device))
	g.resumed, _ = earlier.Features[TrialKey].(bool)

	if !waived {
		g.onTrial.Store(g.resumed || len(g.tunneled) > 0)
	}
}

// OnTrial returns the value for [TrialKey].
func (g *DirectGuard) OnTrial() bool { return g.onTrial.Load() }

// Blockers returns why the rollout must wait at this node.
func (g *DirectGuard) Blockers() reconcile.Findings {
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

// Run probes until the direct routes have proved to work, or ctx ends.
func (g *DirectGuard) Run(ctx context.Context) {
	const patience, maxPause = 2, 30 * time.Second // on a new cluster, the other agents may still be starting
	for attempt := 0; wait.Sleep(ctx, min(time.Duration(attempt)*time.Second, maxPause)); attempt++ {
		t := g.Node.Topology()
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
			g.Node.Warn("", nil)
		} else if g.onTrial.Load() || attempt >= patience {
			g.Node.Warn("", g.warning(blocked[0]))
		}
		if mostAnswer && len(blocked) == 0 {
			return
		}
	}
}

// checkFirewall reports whether this host's firewall passes the packets of direct routes. The probes cannot tell,
// because they run between the hosts and never meet a FORWARD chain.
func (g *DirectGuard) checkFirewall() bool {
	var cause *reconcile.Finding
	obstacles, _ := g.Obstacles() // unreadable rules leave the decision to the probes
	if i := slices.IndexFunc(obstacles, func(o filter.Obstacle) bool { return o.Direct }); i >= 0 {
		cause = &obstacles[i].Finding
	}

	if g.firewall.Swap(cause) != cause {
		g.Node.Refresh()
	}
	return cause == nil
}

// candidates returns the peers that have left the tunnel. If none has to, it ends the trial, and returns all direct
// peers.
func (g *DirectGuard) candidates(t overlay.Topology) []overlay.Peer {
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
	current := host.RoutedVia(g.Device)
	return slices.DeleteFunc(moving, func(peer overlay.Peer) bool { return inTunnel(peer, current) })
}

func (g *DirectGuard) endTrial() {
	if g.onTrial.Swap(false) {
		g.Node.Refresh()
	}
}

func (g *DirectGuard) warning(silent overlay.Peer) reconcile.Finding {
	return reconcile.Finding{
		Code: codes.DirectRoutesBlocked, Subject: "-direct",
		Message: fmt.Sprintf("-direct=%s: nodes such as %q do not answer pings over the pod network",
			g.Mode, silent.Name),
		Fix: "if their agents are running, use -direct=never (Helm value directRoutes), or allow packets with pod IPs, " +
			"including pings, in the network, the firewalls and rp_filter",
	}
}
