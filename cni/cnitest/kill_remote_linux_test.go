//go:build amd64 || arm64

package cnitest

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// This file tests package cni/remote. It is here because it needs the kit's tracer.

// remoteNode is a node with an agent, on which one process is killed.
type remoteNode struct {
	t             *testing.T
	plugin, agent string // executables
	notify        string // empty: the plugin runs in the agent
	dir           string
	ns            *Namespace
	pods          map[string]*Namespace
	results       map[string][]byte
	addTime       time.Duration // of the last undisturbed ADD
}

// fresh returns a node with the containers "keep", "stale" and "queued", whose agent was killed.
func (n remoteNode) fresh(t *testing.T) *remoteNode {
	n.t, n.pods, n.results = t, map[string]*Namespace{}, map[string][]byte{}
	var err error
	n.dir, err = os.MkdirTemp("", "remote") // short enough for a socket
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(n.dir) })
	for _, name := range []string{"", "keep", "stale", "queued", "new"} {
		n.pods[name], err = NewNamespace()
		require.NoError(t, err)
		t.Cleanup(func() { _ = n.pods[name].Remove() })
	}
	n.ns = n.pods[""]
	defer n.startAgent()()
	for _, pod := range []string{"keep", "stale", "queued"} {
		n.must("ADD", pod)
	}
	return &n
}

func (n *remoteNode) socket() string { return filepath.Join(n.dir, "agent.sock") }

func (n *remoteNode) listens() bool {
	conn, err := net.Dial("unix", n.socket())
	return err == nil && conn.Close() == nil
}

func (n *remoteNode) await(done func() bool) {
	require.Eventually(n.t, done, time.Minute, 2*time.Millisecond)
}

func (n *remoteNode) startAgent() (kill func()) {
	agent := n.ns.Command(n.t.Context(), n.agent, n.socket(), n.dir)
	require.NoError(n.t, agent.Start())
	n.await(n.listens)
	return func() { _, _ = agent.Process.Kill(), agent.Wait() }
}

func (n *remoteNode) request(verb, pod string) command {
	wait, more := "1ms", ""
	switch verb {
	case "DEL":
		wait = "1m" // for the answer
	case "CHECK":
		more = `,"prevResult":` + string(n.results[pod])
	case "GC":
		more = `,"cni.dev/valid-attachments":[{"containerID":"pod-keep","ifname":"eth0"},{"containerID":"pod-new","ifname":"eth0"},{"containerID":"pod-queued","ifname":"eth0"}]`
	}
	return command{
		path: n.plugin,
		env: []string{
			"CNI_COMMAND=" + verb, "CNI_CONTAINERID=pod-" + pod, "CNI_IFNAME=eth0", "CNI_NETNS=" + n.pods[pod].Path(),
		},
		stdin: fmt.Appendf(nil,
			`{"cniVersion":"1.1.0","name":"pods","isGateway":true,"notify":%q,"agent":{"socket":%q,"wait":%q},
			"ipam":{"type":"cnikit-ipam","remote":true,"subnet":"10.1.0.0/24","dataDir":%q}%s}`,
			n.notify, n.socket(), wait, n.dir, more),
	}
}

// run kills the plugin when ctx ends.
func (n *remoteNode) run(ctx context.Context, verb, pod string) ([]byte, error) {
	r := n.request(verb, pod)
	cmd := n.ns.Command(ctx, r.path)
	cmd.Env, cmd.Stdin = r.env, bytes.NewReader(r.stdin)
	return cmd.Output()
}

func (n *remoteNode) must(verb, pod string) {
	began := time.Now()
	out, err := n.run(n.t.Context(), verb, pod)
	require.NoError(n.t, err, "%s %s: %s", verb, pod, out)
	if verb == "ADD" {
		n.results[pod], n.addTime = out, time.Since(began)
	}
}

// killAgent kills the agent before a change of its start, replay, ADD, DEL or GC, and returns the number of
// changes until then.
func (n *remoteNode) killAgent(at int) int {
	n.must("DEL", "queued")
	ctx, end := context.WithCancel(n.t.Context())
	defer end()
	ended := make(chan *traced, 1)
	go func() {
		done, _ := traceOn(ctx, n.ns.Do,
			command{path: "/bin/sh", stdin: fmt.Appendf(nil, "exec %q %q %q", n.agent, n.socket(), n.dir)}, moment{number: at})
		ended <- done
	}()
	n.await(func() bool { return len(ended) > 0 || n.listens() })
	mayFail := func(verb, pod string) {
		if out, err := n.run(ctx, verb, pod); err != nil {
			require.NotZero(n.t, at, "%s", out)
			require.Contains(n.t, string(out), `"code":11`)
		}
	}
	mayFail("ADD", "new")
	n.must("DEL", "new")
	mayFail("GC", "")
	end()
	done := <-ended
	require.NotNil(n.t, done, "the agent cannot be traced")
	n.t.Log("last change:", done.changes[len(done.changes)-1])
	return len(done.changes)
}

// commands runs a queued DEL, an ADD, a DEL and a GC with a function that may kill the plugin. Like a
// runtime, it repeats a killed DEL.
func (n *remoteNode) commands(killed func(verb, pod string) bool) {
	if killed("DEL", "queued") {
		n.must("DEL", "queued")
	}
	defer n.startAgent()()
	killed("ADD", "new")
	if killed("DEL", "new") {
		n.must("DEL", "new")
	}
	killed("GC", "")
}

// killPlugin kills a plugin before a change, and returns the number of changes of all commands.
func (n *remoteNode) killPlugin(at int) (changes int) {
	n.commands(func(verb, pod string) bool {
		done, err := traceOn(n.t.Context(), n.ns.Do, n.request(verb, pod), moment{number: max(at-changes, 0)})
		require.NoError(n.t, err)
		require.True(n.t, done.killed || done.exit == 0, "%s %s: %s", verb, pod, done.stdout)
		changes += len(done.changes)
		return done.killed
	})
	return changes
}

// killPluginLater kills each plugin after a share of the time of an ADD, because a plugin does not make
// changes while the agent works.
func (n *remoteNode) killPluginLater(at int) int {
	const times = 24
	n.commands(func(verb, pod string) bool {
		ctx, cancel := context.WithTimeout(n.t.Context(), time.Duration(at)*n.addTime/times)
		defer cancel()
		_, err := n.run(ctx, verb, pod)
		return err != nil
	})
	return times
}

// holdings returns the links and files of all containers.
func (n *remoteNode) holdings() []string {
	state, err := n.ns.State()
	require.NoError(n.t, err)
	all := slices.DeleteFunc(state, func(line string) bool {
		return !strings.HasPrefix(line, "link ") || !strings.Contains(line, "veth")
	})
	for _, pattern := range []string{"pods/10.*", "attachments/*", "hooks/*"} {
		files, _ := filepath.Glob(filepath.Join(n.dir, pattern))
		for _, file := range files {
			content, err := os.ReadFile(file)
			require.NoError(n.t, err)
			all = append(all, file+" "+string(content))
		}
	}
	return all
}

// survives requires that a new agent completes each DEL that has succeeded, and never repeats it for a later
// attachment. The GC collects only "stale", so it does not hide leaks of the other containers.
func (n *remoteNode) survives(kill func(*remoteNode, int) int, at int) (changes int) {
	kept := slices.DeleteFunc(n.holdings(), func(line string) bool { return !strings.Contains(line, "pod-keep") })
	require.GreaterOrEqual(n.t, len(kept), 2, "link and lease")
	changes = kill(n, at)
	killAgain := n.startAgent()
	n.await(func() bool {
		entries, err := os.ReadDir(n.socket() + ".queue")
		return err == nil && len(entries) == 0
	})
	n.must("GC", "")
	require.Equal(n.t, kept, n.holdings())
	n.must("ADD", "new")
	killAgain()
	defer n.startAgent()()
	n.must("CHECK", "new")
	n.must("CHECK", "keep")
	return changes
}

// TestRemoteSurvivesKills tries every moment in "make soak", and otherwise some that CNITEST_SEED chooses.
func TestRemoteSurvivesKills(t *testing.T) {
	testenv.Long(t)
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	seed, err := strconv.ParseUint(os.Getenv("CNITEST_SEED"), 10, 64)
	if err != nil {
		seed = rand.Uint64()
	}
	t.Logf("CNITEST_SEED=%d", seed)
	agent := testenv.Build(t, "../remote/internal/testagent")
	thick := remoteNode{agent: agent, plugin: testenv.Build(t, "../../examples/thick-plugin")}
	thin := remoteNode{
		agent: agent, plugin: testenv.Build(t, "../../examples/bridge-vxlan/cnikit-bridge"), notify: "cnikit-notices",
	}
	tests, kills := []struct {
		name string
		node remoteNode
		kill func(*remoteNode, int) int
	}{
		{"thin/agent", thin, (*remoteNode).killAgent}, {"thin/plugin", thin, (*remoteNode).killPlugin},
		{"thin/timed", thin, (*remoteNode).killPluginLater},
		{"thick/agent", thick, (*remoteNode).killAgent}, {"thick/plugin", thick, (*remoteNode).killPlugin},
		{"thick/timed", thick, (*remoteNode).killPluginLater},
	}, testenv.Scale(t, 6)
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			moments := test.node.fresh(t).survives(test.kill, 0)
			require.NotZero(t, moments)
			t.Log(moments, "moments")
			for _, i := range rand.New(rand.NewPCG(seed, 0)).Perm(moments)[:min(kills, moments)] {
				t.Run(fmt.Sprint(i+1), func(t *testing.T) {
					t.Parallel()
					test.node.fresh(t).survives(test.kill, i+1)
				})
			}
		})
	}
}
