package segments

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"slices"

	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/internal/segmentrules"
	"github.com/cnikit/cnikit/reconcile"
)

// Feature returns the feature that keeps the set's segments on the agent's node. A set serves one agent.
func (s *Set) Feature() agent.Feature {
	return agent.Feature{
		Name: "segments", Title: "Segments",
		Flags: func(f *flag.FlagSet) {
			f.Var((*cli.Number)(&s.udpPort), "segment-port", "UDP `port` of the segments, the same on all nodes")
		},
		Start: s.start, Check: s.check, Uninstall: s.uninstall,
	}
}

// validate refuses a configuration in which the segments would be unsafe. It runs at the start, because a later feature
// may set the backend.
func (s *Set) validate(c agent.Config) error {
	backend, _ := overlay.Describe(c.Backend)
	switch {
	case s.udpPort < 1 || s.udpPort > 65535:
		return cli.Invalid("-segment-port", s.udpPort, "is not a UDP port", "use 1 to 65535")
	case s.udpPort == backend.Packets.Port || s.udpPort == backend.SecondPort:
		return cli.Invalid("-segment-port", s.udpPort, "is the port of the backend "+c.Backend.Name(),
			"give the segments a port of their own")
	case backend.Encrypted:
		return fmt.Errorf("segments: the backend %s encrypts, but segments would travel unencrypted beside it; "+
			"use another backend, or run the segments in a secondary agent if they need no encryption", c.Backend.Name())
	}
	return nil
}

func (s *Set) newRules(c agent.Config) (*segmentrules.Rules, error) {
	return segmentrules.New(segmentrules.Config{
		Network: c.Network, Port: s.udpPort, SkipAcceptForward: c.Filter.SkipAcceptForward,
	})
}

func (s *Set) start(n *agent.Node) (agent.Hooks, error) {
	c := n.Config()
	if err := s.validate(c); err != nil {
		return agent.Hooks{}, err
	}
	rules, err := s.newRules(c)
	if err != nil {
		return agent.Hooks{}, err
	}

	described := rules.Describe()
	targets := s.attach(agentSide{
		node: c.Node, network: c.Network, maxMTU: c.MTU, rules: described,
		trigger: n.Trigger, refresh: n.Refresh, engine: n.Engine,
	})

	var last overlay.Peer // The rules have it as the local node.
	return agent.Hooks{
		Targets: slices.Concat(rules.Targets(), targets),
		Run: func(ctx context.Context) error {
			context.AfterFunc(ctx, s.kernel.close) // The context ends with the agent, and not with one call of Run.
			return wait.Together(ctx, s.kernel.watch, func(ctx context.Context) error { return rules.Watch(ctx, n.Trigger) })
		},
		OnChange: func(change overlay.Change) {
			self := n.Self()
			if self != nil && self.Equal(last) {
				rules.ChangePeers(change)
			} else {
				rules.SetTopology(n.Topology())
			}
			if self != nil {
				last = *self
			}
			s.changeNodes(self, change)
		},
		Findings: func() reconcile.Findings { return slices.Concat(s.blockers(), described.Findings(), s.findings()) },
		Tables:   s.tables,
		Metrics:  s.metrics(rules),
	}, nil
}

func (s *Set) metrics(rules *segmentrules.Rules) []agent.Metric {
	return []agent.Metric{{
		Name: "cnikit_segments", Labels: []string{"state"}, Read: s.countSegments,
		Help: "Declared segments by their state on this node: up, pending, elsewhere or refused.",
	}, {
		Name: "cnikit_segment_dropped_packets_total", Labels: []string{"reason"},
		Help: "Packets that the segments' rules have dropped: not-from-node at the UDP port, or closed between a segment " +
			"and the node, which includes a copy of each broadcast.",
		Read: func(add func(float64, ...string)) {
			if drops, err := rules.Drops(); err == nil {
				add(float64(drops.ToTunnel), "not-from-node")
				add(float64(drops.AtBridges), "closed")
			}
		},
	}}
}

// check returns the faults that the check command's dry agent has found, and what the kernel lacks.
func (s *Set) check(context.Context, agent.Config) error {
	if s.keeper == nil { // The command has reported why the feature could not start.
		return nil
	}

	errs := []error{s.rules.Obstacles()}
	for _, kind := range []string{"bridge", "vxlan"} {
		if err := netif.CheckKind(kind); err != nil {
			errs = append(errs, reconcile.Finding{
				Code: codes.KernelUnsupported, Subject: kind, Fix: "run modprobe " + kind,
				Message: fmt.Sprintf("segments need a %s interface: %v", kind, err),
			})
		}
	}
	for _, f := range append(s.rules.Findings(), s.findings()...) {
		errs = append(errs, f)
	}
	return errors.Join(errs...)
}

// uninstall removes the rules last, because they close the segments.
func (s *Set) uninstall(ctx context.Context, c agent.Config) error {
	rules, err := s.newRules(c)
	if err != nil {
		return err
	}
	if err := removeAll(c.Network); err != nil {
		return fmt.Errorf("remove segments: %w", err)
	}
	return rules.Cleanup(ctx)
}
