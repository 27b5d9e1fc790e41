package rollout

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/probe"
	"github.com/cnikit/cnikit/reconcile"
)

// MonitorGrace tests what a node assumes after its port or VNI has changed: that its peers have the former values
// during -tunnel-grace, and the current ones afterward. A stalled rollout breaks the second assumption, and its
// rollback the first. Only answers count, so nothing changes where pings are filtered.
//
// It signals endGrace if the grace only does harm. It returns when the node no longer receives with its former values,
// and no peer is known to need them.
func MonitorGrace(ctx context.Context, n Node, own overlay.Packets, endGrace chan struct{}, log *slog.Logger) {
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
		sample := m.sample(t.Peers)
		cutOff := m.cutOff(ctx, m.visit(ctx, sample))
		if len(cutOff) > 0 && m.noneLags(ctx, t.Peers) {
			log.Info("the other nodes already accept this port and VNI, so -tunnel-grace ends")
			wait.Notify(endGrace)
			cutOff = nil
		}
		n.Warn("", m.stalled(sample, cutOff))
	}
}

// A graceMonitor knows which peers lag behind.
type graceMonitor struct {
	self            overlay.Peer
	current, former overlay.Parameters
	lagging         map[string]bool // by name: the peers that last answered only to the former values
	samples         int             // so far
}

// valuesOf returns the port and VNI with which this node sends to a peer.
func (m *graceMonitor) valuesOf(p overlay.Peer) overlay.Parameters {
	return overlay.Parameters{Port: cmp.Or(p.Tunnel.Port, m.current.Port), VNI: cmp.Or(p.Tunnel.VNI, m.current.VNI)}
}

// sample returns some lagging peers and some others, and forgets those that have left.
func (m *graceMonitor) sample(peers []overlay.Peer) []overlay.Peer {
	lagging, others := splitPeers(peers, m.lagging)
	clear(m.lagging)
	for _, p := range lagging {
		m.lagging[p.Name] = true
	}

	m.samples++
	return append(probe.Sample(lagging, 0), probe.Sample(others, m.samples)...)
}

// visit updates lagging, and returns the peers that answer to the current values.
func (m *graceMonitor) visit(ctx context.Context, peers []overlay.Peer) []overlay.Peer {
	updated, silent := splitPeers(peers, probe.Receivers(ctx, m.self, peers, m.current))
	for _, p := range updated {
		delete(m.lagging, p.Name)
	}

	// Once this node no longer receives with the former values, a lagging peer looks like one that is down.
	if m.valuesOf(m.self) != m.former {
		return updated
	}
	for name, answered := range probe.Receivers(ctx, m.self, silent, m.former) {
		delete(m.lagging, name)
		if answered {
			m.lagging[name] = true
		}
	}
	return updated
}

// cutOff returns the updated peers to which this node sends with the former values in vain.
func (m *graceMonitor) cutOff(ctx context.Context, updated []overlay.Peer) []overlay.Peer {
	assumed := slices.DeleteFunc(updated, func(p overlay.Peer) bool { return m.valuesOf(p) != m.former })
	_, silent := splitPeers(assumed, probe.Receivers(ctx, m.self, assumed, m.former))
	return silent
}

// noneLags visits all peers, up to the first batch with a lagging one.
func (m *graceMonitor) noneLags(ctx context.Context, peers []overlay.Peer) bool {
	for batch := range slices.Chunk(peers, probe.MostPeers) {
		if len(m.lagging) == 0 {
			m.visit(ctx, batch)
		}
	}
	return len(m.lagging) == 0 && ctx.Err() == nil
}

// stalled returns a finding if the grace has ended for a lagging peer, or must go on although it cuts others off.
func (m *graceMonitor) stalled(sample, cutOff []overlay.Peer) error {
	mismatch := func(nodes string, theirs, ours overlay.Parameters) error {
		return reconcile.Finding{
			Code: codes.TunnelChangeStalled, Subject: m.current.String(), Fix: "finish the rollout, or its rollback",
			Message: fmt.Sprintf("%s accept tunnel packets only with %v, but this node sends with %v", nodes, theirs, ours),
		}
	}

	for _, p := range sample {
		if m.lagging[p.Name] && m.valuesOf(p) != m.former {
			return mismatch(fmt.Sprintf("nodes such as %q", p.Name), m.former, m.current)
		}
	}
	if len(cutOff) > 0 {
		return mismatch("some nodes", m.current, m.former) // a name would change with each sample
	}
	return nil
}

// splitPeers separates the peers whose names are set from the others.
func splitPeers(peers []overlay.Peer, names map[string]bool) (set, others []overlay.Peer) {
	for _, p := range peers {
		if names[p.Name] {
			set = append(set, p)
		} else {
			others = append(others, p)
		}
	}
	return set, others
}
