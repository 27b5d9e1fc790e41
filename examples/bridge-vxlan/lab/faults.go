package lab

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/overlay"
)

// repairLimit is the maximum time of a repair on a busy machine. The agents run without a periodic
// look, so only events start a repair.
const repairLimit = 15 * time.Second

// drift is a change by an operator, with its command.
type drift struct {
	what    string
	command []string
}

// drifts returns commands that break a node's connection to another node.
func drifts(n *node, other overlay.Node) []drift {
	tunnel := tunnelAddrs(other)
	mac, outer := overlay.TunnelMAC(other.UID).String(), other.Addresses[0]
	commands := []struct{ what, command string }{
		{"route, IPv4", "ip route del " + other.PodCIDRs[0]},
		{"route, IPv6", "ip -6 route del " + other.PodCIDRs[1]},
		{"neighbour, IPv4", "ip neigh del " + tunnel[0] + " dev " + device},
		{"neighbour, IPv6", "ip neigh del " + tunnel[1] + " dev " + device},
		{"forwarding entry", "bridge fdb del " + mac + " dev " + device + " dst " + outer},
		{"device down", "ip link set " + device + " down"},
		{"device deleted", "ip link del " + device},
		{"conflist deleted", "rm " + filepath.Join(n.confDir(), "10-"+network+".conflist")},
	}
	var all []drift
	for _, c := range commands {
		all = append(all, drift{c.what, strings.Fields(c.command)})
	}
	return all
}

// repairDrift breaks one thing after the other, and waits each time until the node's state is
// exactly as before.
func (l *lab) repairDrift(ctx context.Context) error {
	first, second := l.nodes[0], l.nodes[1]
	var rows [][]string
	for _, d := range drifts(first, second.member) {
		took, err := first.breakAndWait(ctx, d)
		if err != nil {
			return err
		}
		for _, f := range families() {
			if _, err := first.pods[0].ping(ctx, second.pods[0], f); err != nil {
				return &failure{"traffic after the repair of: " + d.what, err.Error()}
			}
		}
		rows = append(rows, []string{d.what, strings.ReplaceAll(strings.Join(d.command, " "), first.confDir(), "CONF"), milliseconds(took)})
	}
	l.out.table([]string{"BROKEN", "BY", "REPAIRED AFTER"}, rows)
	return nil
}

// breakAndWait runs the command and measures the time from its start.
func (n *node) breakAndWait(ctx context.Context, d drift) (time.Duration, error) {
	before, err := n.state()
	if err != nil {
		return 0, err
	}
	start := time.Now()
	if err := n.operate(ctx, d.command...); err != nil {
		return 0, err
	}
	want := "that the agent repairs \"" + strings.Join(d.command, " ") + "\""
	_, err = await(ctx, repairLimit, want, func() (string, error) {
		now, err := n.state()
		return before.Diff(now), err
	})
	return time.Since(start), err
}

// failure is an unexpected finding.
type failure struct{ want, got string }

func (f *failure) Error() string { return fmt.Sprintf("expected %s; seen: %s", f.want, f.got) }

// fail prints the error of a step, and where to find more.
func (c *console) fail(step string, err error, logs string) {
	want, got := "that the step completes", err.Error()
	var f *failure
	if errors.As(err, &f) {
		want, got = f.want, f.got
	}
	fmt.Fprintf(c.w, "\nFAILED after %.1fs: step %q\n", c.elapsed().Seconds(), step)
	for _, part := range [][2]string{{"expected:", want}, {"seen:", got}, {"logs:", logs}} {
		text := strings.ReplaceAll(strings.TrimSpace(part[1]), "\n", "\n            ")
		fmt.Fprintf(c.w, "  %-9s %s\n", part[0], text)
	}
	fmt.Fprintln(c.w)
}

// interval is the time between two looks of await.
const interval = 2 * time.Millisecond

// patience is the time limit for conditions without a limit of their own.
const patience = time.Minute

// await calls look until it returns "", and returns the time that this took. look returns the
// remaining difference. If the limit passes first, the error is a failure.
func await(ctx context.Context, limit time.Duration, want string, look func() (wrong string, err error)) (time.Duration, error) {
	start := time.Now()
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for {
		wrong, err := look()
		if wrong == "" && err == nil {
			return time.Since(start), nil
		}
		if time.Since(start) > limit {
			if err != nil {
				wrong = err.Error()
			}
			return 0, &failure{fmt.Sprintf("%s within %s", want, limit), wrong}
		}
		select {
		case <-ctx.Done():
			return 0, context.Cause(ctx)
		case <-tick.C:
		}
	}
}

// badNodes returns nodes that must not harm a cluster. The last one claims the Pod CIDR of node1,
// which is older.
func badNodes() []overlay.Node {
	malformed, homeless, thief := member(maxNodes+1), member(maxNodes+2), member(maxNodes+3)
	malformed.Name, malformed.PodCIDRs = "malformed", []string{"10.244.300.0/24"}
	homeless.Name, homeless.Addresses = "homeless", nil
	thief.Name, thief.PodCIDRs = "thief", member(1).PodCIDRs
	return []overlay.Node{malformed, homeless, thief}
}

// refuseBadNodes adds bad nodes to the topology. Each agent must report each bad node, and all good
// pairs must still work.
func (l *lab) refuseBadNodes(ctx context.Context) error {
	before, err := l.states()
	if err != nil {
		return err
	}
	bad := badNodes()
	if err := l.publish(bad...); err != nil {
		return err
	}
	if _, err := await(ctx, repairLimit, "every bad node reported by name in every agent's status", func() (string, error) {
		return l.unreported(bad)
	}); err != nil {
		return err
	}
	if _, err := l.pingAll(ctx); err != nil {
		return err
	}
	status, err := l.nodes[0].status()
	if err != nil {
		return err
	}
	for _, p := range status.Problems {
		l.out.say("- %s", p.Message)
	}
	l.out.say("reported by every agent; %s answer", l.pairs())
	if err := l.publish(); err != nil {
		return err
	}
	return l.asBefore(ctx, before)
}

// unreported returns the nodes that an agent does not report.
func (l *lab) unreported(bad []overlay.Node) (string, error) {
	var wrong []string
	for _, n := range l.nodes {
		status, err := n.status()
		if err != nil {
			return "", err
		}
		for _, b := range bad {
			named := func(p overlay.Problem) bool { return p.Node == b.Name && strings.Contains(p.Message, b.Name) }
			if !slices.ContainsFunc(status.Problems, named) {
				wrong = append(wrong, fmt.Sprintf("%s does not mention %s", n.member.Name, b.Name))
			}
		}
	}
	return strings.Join(wrong, "\n"), nil
}

// joinNode adds a node with pods.
func (l *lab) joinNode(ctx context.Context) error {
	if _, err := l.addNode(ctx); err != nil {
		return err
	}
	return l.admitLast(ctx)
}

// admitLast publishes the last node, and starts its agent and its pods.
func (l *lab) admitLast(ctx context.Context) error {
	n := l.nodes[len(l.nodes)-1]
	if err := l.publish(); err != nil {
		return err
	}
	if err := n.startAgent(ctx); err != nil {
		return err
	}
	took, err := l.settle(ctx)
	if err != nil {
		return err
	}
	if err := l.fill(ctx, n); err != nil {
		return err
	}
	if _, err := l.pingAll(ctx); err != nil {
		return err
	}
	l.out.say("%s is ready and known to all after %s; %s answer", n.member.Name, milliseconds(took), l.pairs())
	return nil
}

// leaveNode retires the last node, and requires that the other nodes keep no trace of it.
func (l *lab) leaveNode(ctx context.Context) error {
	last := l.nodes[len(l.nodes)-1]
	if err := last.retire(ctx); err != nil {
		return err
	}
	l.nodes = l.nodes[:len(l.nodes)-1]
	if err := l.publish(); err != nil {
		return err
	}
	took, err := await(ctx, repairLimit, "no trace of "+last.member.Name+" on the other nodes", func() (string, error) {
		return l.traces(last.member)
	})
	if err != nil {
		return err
	}
	// The kernel deletes a namespace later. Until then eth0 would answer for the address of the next new node.
	if err := errors.Join(last.unlike(ctx), last.operate(ctx, "ip", "link", "del", "eth0"), last.ns.Remove()); err != nil {
		return err
	}
	last.release()
	if _, err := l.pingAll(ctx); err != nil {
		return err
	}
	l.out.say("its routes, neighbours and forwarding entries are gone from the other nodes after %s; %s answer", milliseconds(took), l.pairs())
	return nil
}

// retire detaches the pods of a node, stops its agent and uninstalls the agent's setup.
func (n *node) retire(ctx context.Context) error {
	for len(n.pods) > 0 {
		if err := n.pods[0].stop(ctx); err != nil {
			return err
		}
		n.pods = n.pods[1:]
	}
	if n.agent != nil {
		if err := n.stopAgent(); err != nil {
			return err
		}
	}
	// The plugins belong to the lab, and the other nodes use them.
	if err := n.agentCommand(ctx, "uninstall", "-bin-dir=").Run(); err != nil {
		return fmt.Errorf("uninstall the agent of %s: %w%s", n.member.Name, err, n.lastWords())
	}
	return nil
}

// unlike returns a failure if the node's state differs from its state before the agent ran.
func (n *node) unlike(ctx context.Context) error {
	_, err := await(ctx, repairLimit, "the state of "+n.member.Name+" as it was before the agent ran", func() (string, error) {
		now, err := n.state()
		return n.before.Diff(now), err
	})
	return err
}

// traces returns the remaining entries for an absent node on the other nodes.
func (l *lab) traces(gone overlay.Node) (string, error) {
	marks := slices.Concat(gone.PodCIDRs, gone.Addresses, tunnelAddrs(gone), []string{overlay.TunnelMAC(gone.UID).String()})
	var found []string
	for _, n := range l.nodes {
		state, err := n.state()
		if err != nil {
			return "", err
		}
		for _, line := range state {
			words := strings.Fields(line)
			if slices.ContainsFunc(marks, func(mark string) bool { return slices.Contains(words, mark) }) {
				found = append(found, n.member.Name+": "+line)
			}
		}
	}
	return strings.Join(found, "\n"), nil
}

// deleteTwice calls DEL in the ways that runtimes do. Each call must succeed and leave nothing.
func (l *lab) deleteTwice(ctx context.Context) error {
	n := l.nodes[0]
	before, err := l.states()
	if err != nil {
		return err
	}
	held := len(leases(n.dataDir()))
	for _, part := range []struct {
		what string
		run  func(context.Context, *node) error
	}{
		{"DEL twice", l.delTwice},
		{"DEL of a namespace that is gone", l.delGone},
		{"DEL of an attachment that never was", l.delUnknown},
	} {
		if err := part.run(ctx, n); err != nil {
			return fmt.Errorf("%s: %w", part.what, err)
		}
	}
	if now := len(leases(n.dataDir())); now != held {
		return &failure{count(held, "lease") + " as before the step", fmt.Sprint(now)}
	}
	if err := l.asBefore(ctx, before); err != nil {
		return err
	}
	l.out.say("all answered with success, and nothing is left of them")
	return nil
}

func (l *lab) delTwice(ctx context.Context, n *node) error {
	p, err := l.startPod(ctx, n, "twice")
	if err != nil {
		return err
	}
	if err := p.del(ctx, network, "eth0"); err != nil {
		return err
	}
	return p.stop(ctx) // the second DEL
}

func (l *lab) delGone(ctx context.Context, n *node) error {
	p, err := l.startPod(ctx, n, "gone")
	if err != nil {
		return err
	}
	if err := p.ns.Remove(); err != nil {
		return err
	}
	return p.del(ctx, network, "eth0")
}

// delUnknown calls the plugin without the runtime, which may not call a plugin for an unknown
// attachment.
func (l *lab) delUnknown(ctx context.Context, n *node) error {
	p, err := l.newPod(n, "unknown")
	if err != nil {
		return err
	}
	defer func() { _ = p.ns.Remove() }()
	return n.inNetwork(network, func(r chain.Runner, list *chain.List) error {
		_, err := r.Executor.Execute(ctx, list.Plugins[0].Type, cni.Invocation{
			Command: cni.CommandDel, ContainerID: p.name, NetNS: p.ns.Path(), IfName: "eth0",
			Path: r.Path, Config: fmt.Appendf(nil, unknownConfig, network, n.dataDir()),
		})
		return err
	})
}

// unknownConfig is the minimal configuration of a DEL.
const unknownConfig = `{"cniVersion": "1.0.0", "name": %q, "type": "cnikit-bridge", "ipam": {"type": "cnikit-ipam", "dataDir": %q}}`
