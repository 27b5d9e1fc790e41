package overlaytest_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

// referenceNodes returns nodes for the reference agent.
func referenceNodes(t testing.TB, count int) []*overlaytest.Node {
	cnitest.Need(t, "vxlan")
	const example = "../../examples/bridge-vxlan/"
	var plugins []string
	dir := t.TempDir()
	for _, name := range []string{"cnikit-bridge", "cnikit-ptp", "cnikit-ipam", "cnikit-portmap"} {
		plugins = append(plugins, filepath.Join(dir, name))
		require.NoError(t, os.Symlink(cnitest.Build(t, example+"cnikit-bridge"), filepath.Join(dir, name)))
	}
	return overlaytest.Nodes(t, count, cnitest.Build(t, example+"cnikit-agent"), plugins...)
}

func TestNodesFromTheStartToUninstall(t *testing.T) {
	t.Parallel()
	nodes := referenceNodes(t, 2)
	one, two := nodes[0], nodes[1]
	// These plugins need the agent's socket, so an ADD fails unless it gets to the running agent of its own node.
	flags := []string{"-topology", overlaytest.TopologyFile, "-serve=ipam,notices"}
	one.Start(flags...)
	two.Start(append(flags, "-plugin=ptp")...)
	client, server := one.AddPod("client"), two.AddPod("shop/server")
	require.Len(t, server.IPs, 2)
	client.Reach(server)

	two.Kill()
	client.Reach(server)
	require.NoError(t, file.Write(two.Path(overlaytest.TopologyFile), []overlay.Node{two.Node}))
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
	require.ErrorContains(t, err, "of pods")
	server.Delete()
	assert.FileExists(t, two.Path("/opt/cni/bin/cnikit-ptp"))
	_, err = two.Run("uninstall")
	require.NoError(t, err)
	assert.NoFileExists(t, two.Path("/opt/cni/bin/cnikit-ptp"))
	assert.FileExists(t, one.Path("/opt/cni/bin/cnikit-bridge"))
}
