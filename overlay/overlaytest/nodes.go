package overlaytest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
)

// TopologyFile is the path of a file on each [Node] that lists all nodes, for the agent's flag -topology. The node's
// first [Node.Start] writes it. To change the topology later, pass its [Node.Path] to [file.Write].
const TopologyFile = "/etc/overlaytest/topology.json"

// A container runtime looks here by default.
const (
	confDir = "/etc/cni/net.d"
	binDir  = "/opt/cni/bin"
)

// maxNodes is the limit of the address plan.
const maxNodes = 254

// A Node is a machine for an agent that is built on package overlay/agent. It has its own network, and its own /etc,
// /opt, /run, /sys, /var/lib and /var/log, so the agent and its plugins use their default paths. They can still read
// the test's working directory and the cache of [cnitest.Build], and write to its temporary directories.
//
// The methods of nodes and pods fail the test instead of returning an error, so call them from its goroutine. The test
// also fails if an agent exits by itself. A failed test shows each agent's log, which is /var/log/agent.log.
type Node struct {
	overlay.Node // its entry in [TopologyFile]; a test may change it before it starts the first agent

	Program string // the agent's executable; change it to test an upgrade

	// Namespace is the node's network, with the interface eth0. Use it for servers, packets and kernel state. Programs
	// that it starts would see the machine's directories.
	Namespace *cnitest.Namespace

	// Prepare, if set, may change each of the agent's commands, and the thread in the node that is about to start it.
	// That thread is not reused. Package overlaytest/kube puts the agent into its container this way.
	Prepare func(*exec.Cmd) error

	cluster *cluster
	machine *rig.Node
	agent   *rig.Process // nil while none should run

	pods     []*Pod                 // These have an attachment that is not deleted.
	networks map[string]*chain.List // These are the networks that TryAttach has tried, by their text.
}

// A cluster has what the nodes of one test share.
type cluster struct {
	caseEnv
	runArgs []string // the first arguments of each agent
	nodes   []*Node
}

// Nodes returns count nodes on one link, whose agents do not run yet. They are named node1, node2 and so on, and have
// addresses and Pod CIDRs of both families. Everything is removed when the test ends.
//
// program is the agent's executable, usually from [cnitest.Build]. It installs the plugins from its own directory, or
// else the executables given here, under their file names. A node does not see the machine's /opt/cni/bin, so copy a
// plugin from there to a temporary directory first.
//
// The test needs Linux, and root or a user namespace; otherwise it is skipped as by [cnitest.Need].
func Nodes(t testing.TB, count int, program string, plugins ...string) []*Node {
	t.Helper()
	if count < 1 || count > maxNodes {
		t.Fatalf("count=%d: is out of range; use 1 to %d nodes", count, maxNodes)
	}
	cnitest.Need(t, "bridge", "veth")

	c := &cluster{caseEnv: caseEnv{TB: t, limit: rig.Patience}}
	c.runArgs = []string{"run", "-bin-dir", binDir}
	if len(plugins) > 0 {
		c.runArgs = append(c.runArgs, "-executables", c.linkPlugins(plugins))
	}
	c.addNodes(count, program)
	return c.nodes
}

// linkPlugins returns a directory with symlinks to the executables. The agent installs their targets.
func (c *cluster) linkPlugins(executables []string) string {
	c.Helper()
	dir := c.TempDir()
	for _, path := range executables {
		path, err := filepath.Abs(path)
		c.must(err, "find a plugin")
		c.must(os.Symlink(path, filepath.Join(dir, filepath.Base(path))), "offer a plugin")
	}
	return dir
}

// requireAgents stops the test if an agent has ended by itself.
func (c *cluster) requireAgents() {
	c.Helper()
	for _, n := range c.nodes {
		n.requireAgent()
	}
}

func (n *Node) requireAgent() {
	n.cluster.Helper()
	if err := n.unexpectedExit(); err != nil {
		n.cluster.Fatal(err)
	}
}

// unexpectedExit returns an error if the node's agent should be running but has exited.
func (n *Node) unexpectedExit() error {
	if n.agent == nil || !n.agent.Ended() {
		return nil
	}
	return fmt.Errorf("the agent of %s exited unexpectedly: %v", n.Name, n.agent.ProcessState)
}

// await is like eventually, but gives up as soon as an agent has ended.
func (c *cluster) await(step string, check func() error) {
	c.Helper()
	c.eventually(step, func() error {
		c.requireAgents()
		return check()
	})
}

// Path returns the path at which the test reads and writes a file of the node, such as "/etc/cni/net.d", a pinned
// map in "/sys/fs/bpf", or the socket of an extension.
func (n *Node) Path(name string) string { return filepath.Join(n.machine.Dir, name) }

// Start runs the agent's "run" command with $NODE_NAME, -bin-dir=/opt/cni/bin and the given flags. Like a rollout, it
// waits until the "status" and "ready" commands report that the node is ready and not degraded. It fails the test
// with the error of [Node.TryStart].
//
// After [Node.Stop] or [Node.Kill], Start restarts the agent on the same files, and the flags may differ.
func (n *Node) Start(flags ...string) {
	n.cluster.Helper()
	if err := n.TryStart(flags...); err != nil {
		n.cluster.Fatal(err)
	}
}

// TryStart is like [Node.Start] for an agent that may fail, such as a release whose eBPF program the verifier refuses.
// It returns the reason, and leaves the node in one of two states:
//
//   - The agent has exited. The error has its last message, and wraps an [*exec.ExitError] unless the exit code is 0.
//     You can start the next agent at once.
//   - The agent runs, but the node is not ready or is degraded. The error lists the findings with their codes and
//     fixes, and wraps each [reconcile.Finding]. You can inspect the node and try to add pods. Call [Node.Stop] or
//     [Node.Kill] before the next start.
//
// TryStart gives up once the agent has reported a fault and then made no progress for five seconds, or for longer on a
// slow machine. A [reconcile.Blocker] without a warning is normal during a start, so such an agent gets two minutes.
// A warning without a blocker does not degrade the node, and is no error.
func (n *Node) TryStart(flags ...string) error {
	c := n.cluster
	c.Helper()
	if n.agent != nil {
		c.Fatalf("the agent of %s is already running; call Stop or Kill first", n.Name)
	}

	c.must(n.writeTopology(), "write "+TopologyFile)
	cmd := n.machine.Logged(c, n.Program, slices.Concat(c.runArgs, flags)...)
	cmd.Env = n.environment()
	logStart := len(n.log())
	n.agent = n.machineFor(cmd.Cmd).Launch(c, cmd)
	c.Cleanup(func() { // before Launch kills the agent
		if err := n.unexpectedExit(); err != nil && !c.Failed() {
			c.Error(err)
		}
		n.agent = nil
	})

	return n.awaitReady(logStart)
}

// machineFor returns the node's machine, with threads that are prepared for a command.
func (n *Node) machineFor(cmd *exec.Cmd) *rig.Node {
	if n.Prepare == nil {
		return n.machine
	}

	prepared := *n.machine
	prepared.Do = func(run func() error) error {
		return n.machine.Do(func() error {
			if err := n.Prepare(cmd); err != nil {
				return err
			}
			return run()
		})
	}
	return &prepared
}

func (n *Node) environment() []string { return append(os.Environ(), "NODE_NAME="+n.Name) }

// writeTopology creates [TopologyFile]. It keeps an existing file, which the test may have changed.
func (n *Node) writeTopology() error {
	path := n.Path(TopologyFile)
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	var all []overlay.Node
	for _, other := range n.cluster.nodes {
		all = append(all, other.Node)
	}
	return file.Write(path, all)
}

// Stop stops the agent with SIGTERM, and requires exit code 0.
func (n *Node) Stop() {
	n.cluster.Helper()
	n.takeAgent().Stop(n.cluster)
}

// Kill stops the agent with SIGKILL.
func (n *Node) Kill() {
	n.cluster.Helper()
	n.takeAgent().Kill(n.cluster)
}

// takeAgent returns the running agent and forgets it, so that its exit does not fail the test.
func (n *Node) takeAgent() *rig.Process {
	n.cluster.Helper()
	n.cluster.requireAgents()
	agent := n.agent
	if agent == nil {
		n.cluster.Fatalf("the agent of %s is not running; call Start first", n.Name)
	}
	n.agent = nil
	return agent
}

// Run runs a command of the agent on the node, such as "status" or "uninstall", and returns its standard output. For
// a nonzero exit code, the error wraps an [*exec.ExitError] and has the command's standard error.
func (n *Node) Run(args ...string) (string, error) {
	c := n.cluster
	ctx, cancel := context.WithTimeout(context.WithoutCancel(c.Context()), c.limit) // a cleanup may call Run
	defer cancel()

	var stdout, stderr strings.Builder
	cmd := exec.CommandContext(ctx, n.Program, args...)
	cmd.Env = n.environment()
	cmd.Stdout, cmd.Stderr = &stdout, &stderr

	err := n.machineFor(cmd).Do(cmd.Run)
	if err != nil {
		err = fmt.Errorf("%s on %s: %w: %s", strings.Join(args, " "), n.Name, err, strings.TrimSpace(stderr.String()))
	}
	return stdout.String(), err
}
