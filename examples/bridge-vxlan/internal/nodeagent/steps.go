package nodeagent

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/reconcile"
)

// repoURL goes before the path of a page in a message.
const repoURL = "https://github.com/cnikit/cnikit/blob/main/"

const codeSkippedStep = "tunnel-step-skipped"

// A tunnelStep is one of the four states of a [changeover].
type tunnelStep struct {
	Backend     string `json:"backend"`
	AlsoReceive string `json:"alsoReceive,omitempty"`
}

func (s tunnelStep) String() string {
	if s.AlsoReceive == "" {
		return "-backend=" + s.Backend
	}
	return "-backend=" + s.Backend + " -also-receive=" + s.AlsoReceive
}

// reaches reports whether nodes at the two steps receive each other's packets.
func (s tunnelStep) reaches(other tunnelStep) bool {
	bothReceiveBoth := s.AlsoReceive != "" && other.AlsoReceive != ""
	return s.Backend == other.Backend || bothReceiveBoth
}

// previousStep returns this node's step before the rollout, which is where the nodes not yet updated must still be.
// It is zero after a reboot.
func previousStep(c agent.Config) tunnelStep {
	var status struct {
		Features struct{ Tunnel tunnelDetails }
	}
	content, _ := os.ReadFile(c.StatusFile)
	_ = json.Unmarshal(content, &status) // if the file is missing or names no backend, we go by the devices

	switch last := status.Features.Tunnel; {
	case last.SkippedFrom != nil:
		return *last.SkippedFrom
	case last.Backend != "":
		return last.tunnelStep
	}
	return stepOfDevices(c.Network)
}

// stepOfDevices infers the step from the network's tunnel devices on this host.
func stepOfDevices(network string) tunnelStep {
	ns, err := netif.Current()
	if err != nil {
		return tunnelStep{}
	}
	defer ns.Close()

	links, _ := ns.Links() // the backend reports the error
	find := func(backend string) int {
		return slices.IndexFunc(links, func(l netif.Link) bool { return l.Alias == "cnikit "+backend+" "+network })
	}
	vxlan, wireguard := find(byVXLAN), find(byWireGuard)
	switch {
	case vxlan < 0 && wireguard < 0:
		return tunnelStep{}
	case vxlan < 0:
		return tunnelStep{Backend: byWireGuard}
	case wireguard < 0:
		return tunnelStep{Backend: byVXLAN}
	}

	// Both devices exist. VXLAN has routes to peers only while it sends.
	routes, _ := ns.On(links[vxlan]).Routes()
	if slices.ContainsFunc(routes, func(r netif.Route) bool { return r.Via.IsValid() }) {
		return tunnelStep{Backend: byVXLAN, AlsoReceive: byWireGuard}
	}
	return tunnelStep{Backend: byWireGuard, AlsoReceive: byVXLAN}
}

// stepGuard returns the feature that stops a rollout which skips a step. The chart's own check needs a live cluster, so
// a rollback or a rendered chart bypasses it.
func (t *tunnel) stepGuard() agent.Feature {
	return agent.Feature{Name: "tunnel change", Start: func(n *agent.Node) (agent.Hooks, error) {
		previous := previousStep(n.Config())
		if t.interruptTraffic || previous.Backend == "" || previous.reaches(t.step()) {
			return agent.Hooks{}, nil
		}

		t.skippedFrom.Store(&previous)
		run := func(ctx context.Context) error {
			again := time.Tick(3 * time.Second)
			for !hasSettled(n.Engine(), n.Config().Backend) || !mostPeersAnswer(ctx, n.Topology()) {
				select {
				case <-ctx.Done():
					return nil
				case <-again:
				}
			}

			t.skippedFrom.Store(nil)
			n.Refresh()
			return nil
		}
		return agent.Hooks{Run: run, Findings: t.skippedStep}, nil
	}}
}

func (t *tunnel) step() tunnelStep { return tunnelStep{t.backend, t.alsoReceive} }

// skippedStep reports that this node has skipped a step of the changeover, both as a warning and as a blocker. It
// returns nil if no step was skipped.
func (t *tunnel) skippedStep() reconcile.Findings {
	previous := t.skippedFrom.Load()
	if previous == nil {
		return nil
	}

	warning := reconcile.Finding{
		Code: codeSkippedStep, Subject: t.step().String(),
		Message: fmt.Sprintf("this node's previous agent ran with %v, so %v skips a step of the backend migration and "+
			"cannot reach any node that still has the old flags", previous, t.step()),
		Fix: "if the old flags never worked on any node, wait until most peers answer; otherwise roll back and follow " +
			repoURL + "docs/run/encrypt-traffic.md, or accept the outage with -interrupt-traffic (Helm value interruptTraffic)",
	}
	blocker := warning
	blocker.Level = reconcile.Blocker
	return reconcile.Findings{warning, blocker}
}

// hasSettled reports whether the backend has replaced the former one, through which peers would still answer.
func hasSettled(s reconcile.Status, backend overlay.Backend) bool {
	return !slices.ContainsFunc(s.Targets, func(t reconcile.TargetStatus) bool {
		same := func(own reconcile.Target) bool { return own.Name() == t.Name }
		pending := !t.Converged || len(t.Held) > 0
		return pending && (t.Name == formerTarget || slices.ContainsFunc(backend.Targets(), same))
	})
}

// mostPeersAnswer reports whether the cluster has followed this node after all. It dials the tunnel addresses of a
// sample of peers over TCP. Unlike a ping, that needs no capability, and even a refusal proves both directions work.
func mostPeersAnswer(ctx context.Context, t overlay.Topology) bool {
	const maxPeers, discardPort = 20, 9
	sample := min(len(t.Peers), maxPeers)

	var answers atomic.Int64
	var dialing sync.WaitGroup
	for i := range sample {
		peer := t.Peers[i*len(t.Peers)/sample]
		dialing.Go(func() {
			for _, cidr := range peer.PodCIDRs {
				dialer := net.Dialer{Timeout: time.Second}
				conn, err := dialer.DialContext(ctx, "tcp", netip.AddrPortFrom(cidr.Addr(), discardPort).String())
				if err == nil {
					_ = conn.Close() // nothing was written
				}
				if err == nil || errors.Is(err, syscall.ECONNREFUSED) {
					answers.Add(1)
					return
				}
			}
		})
	}
	dialing.Wait()

	return t.Self != nil && (sample == 0 || 2*int(answers.Load()) > sample)
}
