// Package flowtables is the feature of package agent that offloads busy pod-to-pod connections to an nftables
// flowtable. It works with any backend.
//
// A kernel without flowtables is not a fault: the agent logs the reason once, and shows it in its status. The status
// also shows a pause, which lasts while the tunnel changes, while a flannel migration is at beside or bypass, or while
// another program has a flowtable or has changed the host-wide timeouts. The agent sets these timeouts, the sysctls
// net.netfilter.nf_flowtable_tcp_timeout and nf_flowtable_udp_timeout, to 0, and restores them with -flowtable=false.
//
// The [guide] lists its hazards.
//
// [guide]: https://github.com/cnikit/cnikit/blob/main/docs/run/configure.md#flowtable
package flowtables

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/internal/cli"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
	"github.com/cnikit/cnikit/overlay/agent/internal/status"
	"github.com/cnikit/cnikit/overlay/internal/flowtable"
	"github.com/cnikit/cnikit/reconcile"
)

// Options sets the defaults of the feature's flags. Each field's comment names its flag.
type Options struct {
	Disabled bool // -flowtable=false: the agent removes the flowtable of an earlier agent
}

// Feature returns the feature.
func Feature(o Options) agent.Feature {
	on := !o.Disabled
	var migration *flag.Flag
	return agent.Feature{
		Name: "flowtable", Title: "Flowtable",
		Flags: cli.Yielding(func(f *flag.FlagSet) {
			migration = f.Lookup("flannel")
			f.BoolVar(&on, "flowtable", on, "let busy pod-to-pod connections skip most of the network stack, if the "+
				"kernel has flowtables; host rules then see only some of their packets")
		}),
		Configure: func(c *agent.Config) error {
			if on && c.Secondary {
				return errors.New("-flowtable: only the cluster's pod network can have one; remove the feature from the program")
			}
			return nil
		},
		Start: func(n *agent.Node) (agent.Hooks, error) {
			off := agent.Hooks{Run: func(ctx context.Context) error { return remove(ctx, n.Config()) }}
			switch {
			case on && migration != nil && slices.Contains([]string{"beside", "bypass"}, migration.Value.String()):
				// In these migration steps, replies may take flannel's routes. In the last step, which may stay set, none do.
				off.Findings = migrationNote
			case on:
				return start(n)
			}
			return off, nil
		},
		Uninstall: remove,
	}
}

func remove(ctx context.Context, c agent.Config) error {
	return flowtable.Cleanup(ctx, flowtable.Config{Network: c.Network})
}

// pause is the minimum time between topology updates to the keeper, because their cost grows with the cluster.
const pause = time.Second

// A follower passes the topology of a node to a keeper.
type follower struct {
	node    *agent.Node
	keeper  *flowtable.Keeper
	changed chan struct{}
	release string // of the kernel
}

// warningsOnly mutes the keeper's other messages, because the agent logs them as notes.
type warningsOnly struct{ slog.Handler }

func (h warningsOnly) Enabled(ctx context.Context, level slog.Level) bool {
	return level >= slog.LevelWarn && h.Handler.Enabled(ctx, level)
}

func start(n *agent.Node) (agent.Hooks, error) {
	c := n.Config()
	backend := c.Backend.Describe()
	log := slog.New(warningsOnly{c.Log.Handler()})
	keeper, err := flowtable.New(flowtable.Config{Network: c.Network, Backend: backend, Log: log})
	if err != nil {
		return agent.Hooks{}, err
	}

	f := &follower{node: n, keeper: keeper, changed: make(chan struct{}, 1), release: host.Setting("kernel/osrelease")}
	notes := &status.Poll{Read: f.notes, Changed: n.Refresh}
	return agent.Hooks{
		Targets: []reconcile.Target{keeper.Target()},
		Run:     f.run,
		Plan:    func(context.Context) error { return keeper.SetTopology(n.Topology()) },
		Details: f.details, Findings: notes.Findings,
		OnStatus: func(agent.Status, *agent.Status) { notes.Check() },
		OnChange: func(overlay.Change) { wait.Notify(f.changed) },
	}, nil
}

func (f *follower) run(ctx context.Context) error {
	defer f.node.Refresh()
	return wait.Together(ctx, f.follow, func(ctx context.Context) error { return f.keeper.Watch(ctx, f.node.Trigger) })
}

func (f *follower) follow(ctx context.Context) error {
	for {
		t := f.node.Topology()
		_ = f.keeper.SetTopology(t) // Watch reads the host again, and logs a lasting error
		if t.Self != nil {
			wait.Sleep(ctx, pause)
		}

		select {
		case <-ctx.Done():
			return nil
		case <-f.changed:
		}
	}
}

// details is the entry in the status file.
type details struct {
	Pods        int    `json:"pods"`
	Omitted     int    `json:"omitted,omitempty"`
	Paused      string `json:"paused,omitempty"`
	Unsupported string `json:"unsupported,omitempty"`
}

func (f *follower) details() any {
	s := f.keeper.Status()
	if s.Unsupported != nil {
		return details{Unsupported: s.Unsupported.Error()}
	}
	return details{Pods: s.Pods, Omitted: s.Omitted, Paused: s.Paused}
}

func migrationNote() reconcile.Findings {
	return reconcile.Findings{{
		Level: reconcile.Note, Code: codes.FlowtablePaused,
		Message: "connections are not offloaded: the node is migrating from flannel",
	}}
}

func (f *follower) notes() reconcile.Findings {
	s := f.keeper.Status()
	if s.Unsupported != nil || s.Paused != "" || acceptsMissingDevices(f.release) {
		return s.Findings()
	}

	return append(s.Findings(), reconcile.Finding{
		Level: reconcile.Note, Code: codes.FlowtableInRuleset,
		Message: "before Linux 6.16, a host that saves the whole output of nft list ruleset boots without its firewall, " +
			"because the flowtable names pod interfaces",
		Fix: "exclude the flowtable's table from the saved ruleset; " +
			"see " + advice.RepoURL + "docs/run/configure.md#hosts-that-save-their-rules",
	})
}

// acceptsMissingDevices reports whether a kernel release loads a flowtable whose devices do not exist.
func acceptsMissingDevices(release string) bool {
	var major, minor int
	_, _ = fmt.Sscanf(release, "%d.%d", &major, &minor) // an unknown release counts as old
	return major > 6 || (major == 6 && minor >= 16)
}
