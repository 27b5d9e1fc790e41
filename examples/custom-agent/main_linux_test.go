package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

// start starts an agent with the flags of the manifest. A file takes the place of Kubernetes.
func start(t *testing.T, n *overlaytest.Node) {
	t.Helper()
	flags := agentContainer(t).Args[1:] // the first is the command
	n.Start(append(flags, "-source=file", "-topology", overlaytest.TopologyFile, "-network-policy=false")...)
}

// startNodes returns two nodes with running agents.
func startNodes(t *testing.T) (one, two *overlaytest.Node) {
	t.Helper()
	nodes := overlaytest.Nodes(t, 2, cnitest.Build(t, "."))
	for _, n := range nodes {
		start(t, n)
	}
	return nodes[0], nodes[1]
}

func TestPodsTalk(t *testing.T) {
	one, two := startNodes(t)
	client, neighbor, server := one.AddPod("client"), one.AddPod("neighbor"), two.AddPod("server")
	client.Reach(neighbor)
	client.Reach(server)
	server.Reach(client)
}

func TestPodsSurviveTheAgent(t *testing.T) {
	one, two := startNodes(t)
	client, server := one.AddPod("client"), two.AddPod("server")
	client.Reach(server)
	for _, end := range []func(){two.Stop, two.Kill} {
		end()
		client.Reach(server)
		start(t, two)
		client.Reach(server)
		client.Reach(two.AddPod("newcomer"))
	}
}

func TestUninstallWaitsForThePodsAndLeavesNothing(t *testing.T) {
	one, two := startNodes(t)
	first, second := two.AddPod("first"), two.AddPod("second")
	first.Reach(one.AddPod("server"))
	two.Stop()

	_, err := two.Run("uninstall")
	require.ErrorContains(t, err, "2 interfaces of pods")
	first.Delete()
	second.Delete()
	requireUninstall(t, two)
}

// requireUninstall removes the network from a node without agent and pods.
func requireUninstall(t *testing.T, n *overlaytest.Node) {
	t.Helper()
	_, err := n.Run("uninstall")
	require.NoError(t, err)
	state, err := n.Namespace.State()
	require.NoError(t, err)
	assert.NotRegexp(t, `10\.1\.|fd00:1:|cnikit`, state.String()) // Pod CIDRs, and the SDK's tables
	for _, dir := range []string{"/etc/cni/net.d", "/opt/cni/bin"} {
		left, err := os.ReadDir(n.Path(dir))
		require.NoError(t, err)
		assert.Empty(t, left, dir)
	}
}
