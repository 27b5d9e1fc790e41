package doctor

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/agent/internal/text"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/reconcile"
)

// A Firewall is the host's firewall, together with the agent's rules around the tunnel.
type Firewall struct {
	Backend        *filter.Backend
	Description    overlay.Description // of Backend
	Bridge         string              // empty: the pods are routed
	AcceptsForward bool                // -accept-forward
}

// firewallInterval is the time between checks of the firewall and the drop counters. A check reads the nftables rules
// only if they have changed.
const firewallInterval = 6 * time.Second

// Watch reports the packets that the host's firewall or our own rules drop, until ctx ends.
func (w Firewall) Watch(ctx context.Context, faults *status.Faults, log *slog.Logger) {
	var ofForward reconcile.Findings
	for tracked := ""; wait.Tick(ctx, firewallInterval); {
		if reason := w.Backend.Tracked(); reason != tracked {
			tracked = reason
			log.Info("connection tracking of the tunnel has changed", "tracked", reason != "", "reason", reason)
		}

		// After an error the last results stay; the targets report rules that cannot be read.
		found, _ := w.findings()
		drops, _ := w.Backend.Drops()
		faults.Warn("firewall", slices.Concat(found, unknownSources(drops)))
		if current := w.Backend.ForwardFindings(); !slices.Equal(current, ofForward) {
			ofForward = current
			faults.Changed()
		}

		if w.Description.Encrypted { // only such a tunnel drops them
			faults.Warn("clients", untranslatedClients(drops))
		} else {
			faults.Advise("clients", untranslatedClients(drops))
		}
	}
}

// Firewall prints the obstacles and the counters.
func (d *Doctor) Firewall(w Firewall) {
	found, err := w.findings()
	found = slices.Concat(found, w.Backend.ForwardFindings(), text.Findings(codes.FirewallUnreadable, "", err))

	good := "no rule was found that drops tunnel or pod traffic"
	if len(status.Select(found, reconcile.Advisory)) > 0 {
		good = "" // it would contradict them
	}
	d.Check("firewall", good, found...)

	if w.Description.Packets == (overlay.Packets{}) {
		return
	}
	if reason := w.Backend.Tracked(); reason != "" {
		d.Notef("firewall", codes.TunnelTracked,
			"tunnel packets use conntrack entries, because %s", reason)
	}

	drops, err := w.Backend.Drops()
	if err != nil {
		return // Rules reports the cause
	}
	d.Fail("filter", unknownSources(drops)...)

	counters := fmt.Sprintf("dropped packets to the tunnel: %d by the source filter, %d from pods, %d from routed clients",
		drops.OfUnknownSources, drops.OfPods, drops.OfClients)
	if drops.OfUnknownSources+drops.OfPods+drops.OfClients > 0 {
		d.Notef("filter", codes.TunnelDrops, "%s", counters)
	} else {
		d.OK("filter", counters)
	}
}

// Obstacles returns the host's rules that drop the network's packets.
func (w Firewall) Obstacles() ([]filter.Obstacle, error) {
	const samplePod = "veth00000000"
	return w.Backend.Obstacles(cmp.Or(w.Bridge, samplePod), w.Description.Device)
}

// findings returns a finding for each of the host's chains that drops the network's packets.
func (w Firewall) findings() (found reconcile.Findings, err error) {
	obstacles, err := w.Obstacles()

	flags := map[string]string{
		"SkipAcceptForward": ", or run the agent with -accept-forward",
		"Tracking":          ", or run the agent with -track-tunnel=auto",
	}
	for _, o := range obstacles {
		f := o.Finding
		if w.AcceptsForward && o.Legacy {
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
