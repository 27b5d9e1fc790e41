package agent

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/probe"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/reconcile"
)

// directFeature is the key in the status file that tells the next agent whether the direct routes were still on trial.
const directFeature = "directRoutesOnTrial"

// A directGuard tries the direct routes after a start. Many networks drop packets with pod IPs, which no node can see
// in its own kernel.
type directGuard struct {
	agent *agent
	node  *Node

	tunneled map[netip.Prefix]bool // the routes of the earlier agent's tunnel
	resumed  bool                  // the earlier agent's trial had not ended
	onTrial  atomic.Bool           // peers may have left the tunnel, so the rollout waits for their answers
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
	return reconcile.Findings{{
		Level: reconcile.Blocker, Code: codes.DirectRoutesBlocked, Subject: "-direct",
		Message: "the other nodes have not answered over the new direct routes",
		Fix: "if that lasts, roll back; if only pings between the Pod CIDRs are filtered, admit them " +
			"(or, with cnikit's chart, set interruptTraffic)",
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

		sample := probe.Sample(g.candidates(t))
		reached, blocked := probe.Reach(ctx, *t.Self, sample)
		switch {
		case len(reached) > len(blocked):
			g.warn(nil)
			g.endTrial()
			return nil
		case g.onTrial.Load(), attempt >= patience:
			g.warn(blocked)
		}
	}
	return nil
}

// candidates returns the peers that have left the tunnel. Without any it ends the trial, and returns all direct peers.
func (g *directGuard) candidates(t overlay.Topology) []overlay.Peer {
	var direct, moved []overlay.Peer
	for _, peer := range t.Peers {
		if peer.Path != overlay.Direct || !probe.ShareFamily(*t.Self, peer) {
			continue
		}
		direct = append(direct, peer)

		leftTunnel := func(cidr netip.Prefix) bool { // a family without node addresses stays there
			return g.tunneled[cidr] && peer.Address(cidr.Addr()).IsValid() && t.Self.Address(cidr.Addr()).IsValid()
		}
		if g.resumed || slices.ContainsFunc(peer.PodCIDRs, leftTunnel) {
			moved = append(moved, peer)
		}
	}

	if len(moved) == 0 {
		g.endTrial()
		return direct
	}
	return moved
}

func (g *directGuard) endTrial() {
	if g.onTrial.Swap(false) {
		g.node.Refresh()
	}
}

// warn reports the peers that answer only on the underlay. That is only an advisory if this host's firewall refuses
// packets from pods, because theirs probably does too.
func (g *directGuard) warn(blocked []overlay.Peer) {
	if len(blocked) == 0 {
		g.node.Warn("", nil)
		return
	}

	f := reconcile.Finding{
		Code: codes.DirectRoutesBlocked, Subject: "-direct",
		Message: fmt.Sprintf("-direct=%s: nodes such as %q answer at their own address, but not between pod IPs",
			g.agent.opts.underlay.Direct, blocked[0].Name),
		Fix: "use -direct=never (Helm value directRoutes), or let the network and rp_filter pass packets with pod IPs",
	}
	shields := func(f reconcile.Finding) bool { return f.Code == codes.FirewallShieldsNode }
	if slices.ContainsFunc(g.agent.faults.Of("firewall"), shields) {
		f.Level = reconcile.Advisory
	}
	g.node.Warn("", f)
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
