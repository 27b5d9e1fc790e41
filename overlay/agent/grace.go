package agent

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/probe"
	"github.com/cnikit/cnikit/reconcile"
)

// A graceMonitor tests what a node assumes after its port or VNI has changed: that its peers have the former values
// during -tunnel-grace, and the current ones afterward. A stalled rollout breaks the second assumption, and its rollback
// the first. Only answers count, so nothing changes where pings are filtered.
type graceMonitor struct {
	self            overlay.Peer
	current, former overlay.Parameters
	lagging         map[string]bool // by name: the peers that last answered only to the former values
}

func (a *agent) graceHooks(n *Node, endGrace chan struct{}) Hooks {
	if d := a.description; d.DeviceKind != "vxlan" || !d.TunnelAddresses {
		return Hooks{}
	}

	return Hooks{Run: func(ctx context.Context) error {
		if a.awaitBackend(ctx) {
			a.monitorGrace(ctx, n, endGrace)
		}
		return nil
	}}
}

// monitorGrace returns when the node no longer receives with its former values, and no peer is known to need them.
func (a *agent) monitorGrace(ctx context.Context, n *Node, endGrace chan struct{}) {
	own := a.description.Packets
	m := graceMonitor{current: overlay.Parameters{Port: own.Port, VNI: own.VNI}, lagging: map[string]bool{}}

	const maxPause = 10 * time.Second
	for pause := time.Duration(0); wait.Sleep(ctx, pause); pause = min(pause+time.Second, maxPause) {
		t := n.Topology()
		if t.Self == nil {
			continue
		}

		m.self = *t.Self
		if left := m.valuesOf(m.self); left != m.current {
			m.former = left
		} else if len(m.lagging) == 0 {
			return
		}

		// A sample finds the need, but the grace must not end while any peer depends on it.
		if m.visit(ctx, m.sample(t.Peers)) && len(m.lagging) == 0 {
			if m.visit(ctx, t.Peers) && len(m.lagging) == 0 {
				a.log.Info("the other nodes already receive with this port and VNI, so -tunnel-grace ends")
				wait.Notify(endGrace)
			}
		}
		n.Warn("", m.stalled(t.Peers))
	}
}

// valuesOf returns the port and VNI with which this node sends to a peer.
func (m *graceMonitor) valuesOf(p overlay.Peer) overlay.Parameters {
	return overlay.Parameters{Port: cmp.Or(p.Tunnel.Port, m.current.Port), VNI: cmp.Or(p.Tunnel.VNI, m.current.VNI)}
}

// sample prefers the lagging peers, and forgets those that have left.
func (m *graceMonitor) sample(peers []overlay.Peer) []overlay.Peer {
	lagging := slices.DeleteFunc(slices.Clone(peers), func(p overlay.Peer) bool { return !m.lagging[p.Name] })
	clear(m.lagging)
	for _, p := range lagging {
		m.lagging[p.Name] = true
	}

	if len(lagging) > 0 {
		return probe.Sample(lagging)
	}
	return probe.Sample(peers)
}

// visit updates lagging, and reports whether the grace cuts a peer off. It stops at the first batch with a lagging peer.
func (m *graceMonitor) visit(ctx context.Context, peers []overlay.Peer) (cutOff bool) {
	for batch := range slices.Chunk(peers, probe.MostPeers) {
		// In this order, a peer that is updated meanwhile is not taken for a lagging one.
		former := probe.Receivers(ctx, m.self, batch, m.former)
		current := probe.Receivers(ctx, m.self, batch, m.current)
		for _, p := range batch {
			switch {
			case current[p.Name]:
				delete(m.lagging, p.Name)
				cutOff = cutOff || (!former[p.Name] && m.valuesOf(p) == m.former)
			case former[p.Name]:
				m.lagging[p.Name] = true
			}
		}
		if len(m.lagging) > 0 {
			break
		}
	}
	return cutOff && ctx.Err() == nil
}

// stalled returns a finding if the grace has ended for a lagging peer.
func (m *graceMonitor) stalled(peers []overlay.Peer) error {
	for _, p := range peers {
		if m.lagging[p.Name] && m.valuesOf(p) != m.former {
			return reconcile.Finding{
				Code: codes.TunnelChangeStalled, Subject: m.current.String(),
				Message: fmt.Sprintf("nodes such as %q still receive only with %v, but this node now sends with %v",
					p.Name, m.former, m.current),
				Fix: "finish the rollout, or roll it back",
			}
		}
	}
	return nil
}
