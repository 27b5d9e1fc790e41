//go:build amd64 || arm64

package cnitest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The tests in this file are about package chain. They are here because they need the tracer.

// runtimeNode is a node with a real network, a container that must stay attached, and a container for the
// killed commands.
type runtimeNode struct {
	t          *testing.T
	node, pod  *Namespace
	dir, tool  string
	runner     chain.Runner
	list       *chain.List
	attachment chain.Attachment
	detached   State
}

var bystander = []cni.Attachment{{ContainerID: "bystander", IfName: "eth0"}}

const victimPorts = `[{"hostPort":8080,"containerPort":80,"protocol":"tcp"}]`

func newRuntimeNode(t *testing.T, version string) *runtimeNode {
	const examples = "github.com/cnikit/cnikit/examples/"
	n := &runtimeNode{t: t, node: tracing(t), pod: tracing(t), dir: t.TempDir()}
	n.tool = testenv.Build(t, examples+"run-network")
	for _, name := range []string{"cnikit-bridge", "cnikit-portmap"} { // one program has both
		require.NoError(t, os.Symlink(testenv.Build(t, examples+"bridge-vxlan/cnikit-bridge"), filepath.Join(n.dir, name)))
	}
	config := fmt.Appendf(nil, `{"cniVersion": "0.4.0", "cniVersions": [%q], "name": "pods", "plugins": [
		{"type": "cnikit-bridge", "isGateway": true, "ipam": {"type": "cnikit-ipam", "dataDir": %q, "subnet": "10.1.0.0/24"}},
		{"type": "cnikit-portmap", "capabilities": {"portMappings": true}}]}`, version, n.dir+"/leases")
	valid, err := json.Marshal(bystander)
	require.NoError(t, errors.Join(err, os.WriteFile(n.dir+"/valid", valid, 0o600),
		os.WriteFile(n.dir+"/pods.conflist", config, 0o600)))
	n.list, err = chain.Parse(config)
	require.NoError(t, err)
	n.runner = chain.Runner{
		Executor: n.node.Executor(cni.Exec{Stderr: io.Discard}), Path: []string{n.dir}, CacheDir: n.dir + "/cache",
	}
	n.attachment = chain.Attachment{
		ContainerID: "victim", IfName: "eth0", NetNS: n.pod.Path(),
		Capabilities: map[string]any{"portMappings": json.RawMessage(victimPorts)},
	}
	_, err = n.runner.Add(t.Context(), n.list, chain.Attachment{
		ContainerID: "bystander", IfName: "eth0", NetNS: tracing(t).Path(),
		Capabilities: map[string]any{"portMappings": json.RawMessage(strings.Replace(victimPorts, "8080", "9090", 1))},
	})
	require.NoError(t, err)
	n.detached = n.state()
	return n
}

// state returns the objects of node and container, the leases, and the cache. It omits link-local addresses,
// which the kernel adds later.
func (n *runtimeNode) state() State {
	node, err := n.node.State()
	require.NoError(n.t, err)
	pod, err := n.pod.State()
	require.NoError(n.t, err)
	leases, _ := filepath.Glob(n.dir + "/leases/pods/10.*")
	cached, _ := filepath.Glob(n.dir + "/cache/attachments/*.json")
	locks, _ := filepath.Glob(n.dir + "/cache/locks/container-*")
	all := slices.DeleteFunc(slices.Concat(node, pod, leases, cached, locks), func(line string) bool {
		return strings.Contains(line, "fe80::") || strings.Contains(line, "ff00::")
	})
	slices.Sort(all)
	return all
}

func (n *runtimeNode) do(r chain.Runner, verb string) (err error) {
	switch verb {
	case "add":
		_, err = r.Add(n.t.Context(), n.list, n.attachment)
		return err
	case "del":
		return r.Del(n.t.Context(), n.list, chain.Attachment{ContainerID: "victim", IfName: "eth0"})
	}
	return r.GC(n.t.Context(), n.list, bystander)
}

// killRuntime runs examples/run-network and kills it, with its plugins, before a change by any of them.
func (n *runtimeNode) killRuntime(verb string, at int) *traced {
	operands := map[string]string{
		"add": "victim " + n.pod.Path() + " -cap 'portMappings=" + victimPorts + "'", "del": "victim", "gc": n.dir + "/valid",
	}
	line := fmt.Sprintf("exec %s -conf %s -path %[2]s -cache %[2]s/cache %s pods %s\n",
		n.tool, n.dir, verb, operands[verb])
	done, err := n.node.trace(n.t.Context(), command{path: "/bin/sh", stdin: []byte(line)}, moment{number: at})
	require.NoError(n.t, err)
	require.True(n.t, done.killed || done.exit == 0, "%s", done.stderr)
	return done
}

// killPlugin kills only the plugin that is about to make a change. The runtime must report it.
func (n *runtimeNode) killPlugin(verb string, at int) *traced {
	r, x := n.runner, &killingExecutor{runtimeNode: n, at: at}
	r.Executor = x
	err := n.do(r, verb)
	require.Equal(n.t, x.all.killed, err != nil, "%v", err)
	if verb == "add" && err != nil {
		require.Empty(n.t, n.detached.Diff(n.state()), "the rollback after %v", x.all.changes)
	}
	return &x.all
}

// killingExecutor counts the changes of all its plugins together.
type killingExecutor struct {
	*runtimeNode
	at  int
	all traced
}

func (x *killingExecutor) Execute(ctx context.Context, plugin string, inv cni.Invocation) ([]byte, error) {
	if x.all.killed || inv.Command == cni.CommandVersion {
		return x.runner.Executor.Execute(ctx, plugin, inv)
	}
	env := []string{
		"CNI_COMMAND=" + string(inv.Command), "CNI_CONTAINERID=" + inv.ContainerID, "CNI_NETNS=" + inv.NetNS,
		"CNI_IFNAME=" + inv.IfName, "CNI_PATH=" + x.dir,
	}
	done, err := x.node.trace(ctx, command{path: filepath.Join(x.dir, plugin), env: env, stdin: inv.Config},
		moment{number: x.at - len(x.all.changes)})
	require.NoError(x.t, err)
	x.all.changes, x.all.killed = append(x.all.changes, done.changes...), done.killed
	if done.exit != 0 {
		return nil, fmt.Errorf("exit status %d: %s", done.exit, done.stdout)
	}
	return done.stdout, nil
}

// recoverBy detaches the victim with "del" or "gc". With "add" it first repeats the ADD, which must give a
// working attachment.
func (n *runtimeNode) recoverBy(verb string, done *traced) {
	when := fmt.Sprintf("%s after %v", verb, done.changes)
	if verb == "add" {
		if err := n.do(n.runner, verb); !errors.Is(err, chain.ErrAttached) {
			require.NoError(n.t, err, when)
		}
		require.NoError(n.t, n.runner.Check(n.t.Context(), n.list, n.attachment), when)
		verb = "del"
	}
	require.NoError(n.t, n.do(n.runner, verb), when)
	require.Empty(n.t, n.detached.Diff(n.state()), when)
}

// TestRuntimeSurvivesKills kills the runtime, or a plugin, before each change that ADD, DEL and GC make to a file
// or to the network. A seeded choice of commands then recovers. ADD and DEL use a version without the GC command,
// so that only the cache can lead GC to the remains.
func TestRuntimeSurvivesKills(t *testing.T) {
	testenv.Long(t)
	for _, test := range []struct {
		verb, version string
		recoveries    []string
	}{
		{"add", "1.0.0", []string{"del", "gc", "add"}}, {"del", "1.0.0", []string{"del", "gc"}},
		{"gc", "1.1.0", []string{"del", "gc"}},
	} {
		n := newRuntimeNode(t, test.version)
		for victim, kill := range map[string]func(string, int) *traced{"runtime": n.killRuntime, "plugin": n.killPlugin} {
			kills := 0
			for seed := range testenv.Scale(t, 1) {
				random := rand.New(rand.NewPCG(uint64(seed), 0))
				for at := 1; ; at++ {
					if test.verb != "add" {
						require.NoError(t, n.do(n.runner, "add"))
					}
					done := kill(test.verb, at)
					n.recoverBy(test.recoveries[random.IntN(len(test.recoveries))], done)
					if !done.killed {
						break
					}
					kills++
				}
			}
			require.NotZero(t, kills)
			t.Logf("%s: killed the %s %d times", test.verb, victim, kills)
		}
		require.NoError(t, n.runner.Check(t.Context(), n.list, chain.Attachment{ContainerID: "bystander", IfName: "eth0"}))
	}
}
