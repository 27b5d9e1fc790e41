package overlaytest

import (
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
)

// referenceNodes returns nodes for the reference agent.
func referenceNodes(t testing.TB, count int) []*Node {
	cnitest.Need(t, "vxlan")
	const example = "../../examples/bridge-vxlan/"
	var plugins []string
	dir := t.TempDir()
	for _, name := range []string{"cnikit-bridge", "cnikit-ptp", "cnikit-ipam", "cnikit-portmap"} {
		plugins = append(plugins, filepath.Join(dir, name))
		require.NoError(t, os.Symlink(cnitest.Build(t, example+"cnikit-bridge"), filepath.Join(dir, name)))
	}
	return Nodes(t, count, cnitest.Build(t, example+"cnikit-agent"), plugins...)
}

func TestNodesFromTheStartToUninstall(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	nodes := referenceNodes(t, 2)
	one, two := nodes[0], nodes[1]
	// These plugins need the agent's socket, so an ADD fails unless it gets to the running agent of its own node.
	flags := []string{"-topology", TopologyFile, "-serve=ipam,notices"}
	one.Start(flags...)
	two.Start(append(flags, "-plugin=ptp")...)
	client, server := one.AddPod("client"), two.AddPod("shop/server")
	require.Len(t, server.IPs, 2)
	client.Reach(server)

	two.Kill()
	client.Reach(server)
	require.NoError(t, file.Write(two.Path(TopologyFile), []overlay.Node{two.Node}))
	two.Start(append(flags, "-plugin=ptp", "-mtu=1300")...)
	second := two.AddPod("shop/server")
	second.Reach(server)
	out, err := two.Run("status")
	require.NoError(t, err)
	assert.Contains(t, out, "node node2: ready")
	assert.Contains(t, out, "MTU 1300")
	assert.NotContains(t, out, "node1", "a restart keeps the test's topology")

	second.Delete()
	two.Stop()
	_, err = two.Run("uninstall")
	require.ErrorAs(t, err, new(*exec.ExitError))
	require.ErrorContains(t, err, "pod interfaces")
	server.Delete()
	assert.FileExists(t, two.Path("/opt/cni/bin/cnikit-ptp"))
	_, err = two.Run("uninstall")
	require.NoError(t, err)
	assert.NoFileExists(t, two.Path("/opt/cni/bin/cnikit-ptp"))
	assert.FileExists(t, one.Path("/opt/cni/bin/cnikit-bridge"))
}

// A shell stands for the agent and its plugins.
func TestANodeHasDirectoriesOfItsOwn(t *testing.T) {
	t.Parallel()
	nodes := Nodes(t, 2, "/bin/sh")
	name := "overlaytest-" + rand.Text()
	for _, dir := range []string{"/etc/cni", "/opt/cni", "/run", "/var/run", "/var/lib", "/var/log"} {
		path := dir + "/" + name
		_, err := nodes[0].Run("-ec", `mkdir -p "$0"; echo >"$1"`, dir, path)
		require.NoError(t, err)
		assert.NoFileExists(t, path)
		assert.FileExists(t, nodes[0].Path(strings.Replace(path, "/var/run", "/run", 1)))
		_, err = nodes[1].Run("-ec", `test ! -e "$0"`, path)
		assert.NoError(t, err)
	}
	const script = `echo $NODE_NAME; cat /proc/sys/net/ipv4/ip_forward; ls -d "$0" nodes_test.go`
	out, err := nodes[1].Run("-ec", script, t.TempDir())
	require.NoError(t, err, "the test's files are visible")
	assert.Regexp(t, `^node2\n0\n`, out)
}

// Tools on a node need these files of the machine.
func TestANodeCannotChangeTheMachinesSettings(t *testing.T) {
	t.Parallel()
	n := Nodes(t, 1, "/bin/sh")[0]
	for _, path := range []string{"/etc/alternatives", "/etc/ld.so.cache", "/etc/protocols"} {
		_, absent := os.Stat(path)
		_, err := n.Run("-c", `test -r "$0"`, path)
		assert.Equal(t, absent == nil, err == nil, "%s is readable", path)
		_, err = n.Run("-c", `test ! -w "$0"`, path)
		assert.NoError(t, err, "%s is writable", path)
	}
}

// A loggedTrial also records errors and the log.
type loggedTrial struct {
	*trial
	log *strings.Builder
}

func (t loggedTrial) Failed() bool                    { return t.failure != "" }
func (t loggedTrial) Error(args ...any)               { t.failure = fmt.Sprint(args...) }
func (t loggedTrial) Logf(format string, args ...any) { fmt.Fprintf(t.log, format, args...) }

// crash kills the agent behind the fixture's back.
func crash(t *testing.T, n *Node) {
	assert.NoError(t, n.agent.Process.Kill())
	assert.Error(t, n.agent.Wait())
}

func TestAFailedTestShowsTheLogAndLeavesNoProcess(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	referenceNodes(t, 1) // skips or builds outside the trials
	const crashed, ready = "the agent of node1 exited unexpectedly", "ready: pods can be attached"
	for name, c := range map[string]struct {
		flag         string
		then         func(*Node)
		failure, log string
	}{
		"a wrong flag":        {"-wrong", nil, crashed, "-wrong"},
		"a crash at the end":  {"-plugin=ptp", func(n *Node) { crash(t, n) }, crashed, ready},
		"a crash before Kill": {"-plugin=ptp", func(n *Node) { crash(t, n); n.Kill() }, crashed, ready},
		"a second Start":      {"-plugin=ptp", func(n *Node) { n.Start() }, "call Stop or Kill first", ready},
		"a failed ADD":        {"-serve=ipam", func(n *Node) { n.Kill(); n.AddPod("web") }, "add the pod web", ready},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var log strings.Builder
			var network *cnitest.Namespace
			failure := try(t, patience, func(e caseEnv) {
				n := referenceNodes(loggedTrial{e.TB.(*trial), &log}, 1)[0]
				var err error
				network, err = cnitest.OpenNamespace(n.Namespace.Path())
				e.must(err, "keep the namespace")
				n.Start("-topology", TopologyFile, c.flag)
				c.then(n)
			})
			require.Contains(t, failure, c.failure)
			assert.Contains(t, log.String(), c.log)
			left, err := network.Processes()
			require.NoError(t, err)
			assert.Empty(t, left)
			assert.NoError(t, network.Close())
		})
	}
}
