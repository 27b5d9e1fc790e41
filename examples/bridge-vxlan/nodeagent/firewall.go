package nodeagent

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/metrics"
)

// firewallOptions are the flags for the firewall of the host.
type firewallOptions struct {
	tracking      filter.Tracking
	acceptForward bool
}

// firewallInterval is the time between two looks at the firewall and at the counters. A look reads the rules of nftables only after
// a change.
const firewallInterval = 3 * time.Second

// firewallFeature reports the packets that the host's firewall or our own rules drop.
func firewallFeature() feature {
	var track string
	var accept bool
	return feature{
		flags: func(f *flag.FlagSet) {
			f.StringVar(&track, "track-tunnel", "auto", "`when` connection tracking sees the packets of the tunnel: always, never, or auto for as long as the firewall or the NAT of the host needs it")
			f.BoolVar(&accept, "accept-forward", false, "keep rules that accept the packets of this node's pods at the end of each FORWARD chain with the policy drop; not for iptables-legacy")
		},
		complete: func(o *options) error {
			tracking, known := map[string]filter.Tracking{"auto": filter.TrackWhenNeeded, "always": filter.TrackAlways, "never": filter.TrackNever}[track]
			if !known {
				return &cni.FieldError{Key: "-track-tunnel", Value: track, Reason: "is not known", Fix: "use auto, always or never"}
			}
			o.firewall = firewallOptions{tracking, accept}
			return nil
		},
		start: func(a *agent) (hooks, error) {
			w := &firewallWatch{agent: a}
			return hooks{name: "firewall", run: w.run, warnings: func() []string { return w.found }, collectors: w.collectors()}, nil
		},
	}
}

type firewallWatch struct {
	agent *agent
	found []string // run writes it with agent.updating held
}

func (w *firewallWatch) run(ctx context.Context) error {
	a, tracked := w.agent, ""
	for pause(ctx, firewallInterval) {
		if reason := a.filter.Tracked(); reason != tracked {
			tracked = reason
			a.log.Info("connection tracking of the tunnel has changed", "tracked", reason != "", "reason", reason)
		}
		// After an error the last results stay; the targets report rules that cannot be read.
		found, _ := a.firewalls()
		drops, _ := a.filter.Drops()
		if found = append(found, strangers(drops)...); !slices.Equal(found, w.found) {
			a.updating.Lock()
			w.found = found
			a.updating.Unlock()
			a.refresh()
		}
	}
	return nil
}

func (w *firewallWatch) collectors() []metrics.Collector {
	rules := w.agent.filter
	return []metrics.Collector{
		metrics.Func("cnikit_filter_dropped_packets_total", "Packets to the tunnel that the agent's rules have dropped, by sender: unknown or pod.",
			func(add metrics.Add) {
				if drops, err := rules.Drops(); err == nil {
					add(float64(drops.OfUnknownSources), "unknown")
					add(float64(drops.OfPods), "pod")
				}
			}, "sender"),
		metrics.Func("cnikit_filter_tunnel_tracked", "Whether connection tracking sees packets of the tunnel.",
			func(add metrics.Add) { add.If(rules.Tracked() != "") }),
	}
}

// firewalls returns a line for each chain of the host that drops packets of the network.
func (a *agent) firewalls() (found []string, err error) {
	obstacles, err := a.filter.Obstacles(a.opts.podLink(), a.opts.device)
	for _, o := range obstacles {
		flags := map[string]string{"AcceptForward": ", or run the agent with -accept-forward", "Tracking": ", or run the agent with -track-tunnel=auto"}
		if a.opts.firewall.acceptForward && strings.Contains(o.Message, "tables-legacy:") {
			o.Message += "; -accept-forward does not change the rules of iptables-legacy"
		}
		found = append(found, o.Message+flags[o.Option])
	}
	return found, err
}

// podLink returns the bridge, or a sample name for an interface of the plugins ptp.
func (o options) podLink() string {
	if conflist := o.ownConflist(); bytes.Contains(conflist, []byte(`ptp"`)) {
		return "veth00000000"
	}
	return o.bridge
}

// strangers returns a warning if the source filter has dropped packets lately.
func strangers(drops filter.Drops) []string {
	const named = 3
	if len(drops.Sources) == 0 {
		return nil
	}
	var senders []string
	for _, addr := range drops.Sources[:min(len(drops.Sources), named)] {
		senders = append(senders, addr.String())
	}
	if len(drops.Sources) > named {
		senders = append(senders, "and more")
	}
	return []string{fmt.Sprintf("the source filter drops packets of the tunnel from addresses that do not belong to nodes: %s; "+
		"if a router translates the address of a node, end that or run the agent with -source-filter=false", strings.Join(senders, ", "))}
}

// firewall prints the obstacles and the counters.
func (d *doctor) firewall(a *agent) {
	found, err := a.firewalls()
	d.judge("firewall", "does not certainly drop packets of the tunnel or of pods", append(found, causes(err)...)...)
	if reason := a.filter.Tracked(); reason != "" {
		d.note("firewall", "packets of the tunnel use entries of connection tracking, because %s", reason)
	}
	drops, err := a.filter.Drops()
	if err != nil {
		return // the line of the state has the cause
	}
	d.judge("filter", "", strangers(drops)...)
	level := "ok"
	if drops.OfUnknownSources+drops.OfPods > 0 {
		level = "note"
	}
	d.say(level, "filter", fmt.Sprintf("dropped packets to the tunnel: %d by the source filter, %d of pods", drops.OfUnknownSources, drops.OfPods))
}
