package overlaytest

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// bridgeNetwork returns a network of the bridge plugin with the subnet 10.N.0.0/24.
func bridgeNetwork(name string, n int) string {
	return fmt.Sprintf(`{"cniVersion": "1.1.0", "name": %q, "plugins": [{"type": "cnikit-bridge", "bridge": %[1]q,
		"capabilities": {"ips": true}, "ipam": {"type": "cnikit-ipam", "subnet": "10.%d.0.0/24"}}]}`, name, n)
}

// nodeWithPlugin returns a node that has the bridge plugin, and a function that lists the IPs of a network's leases.
func nodeWithPlugin(t *testing.T) (n *Node, leases func(network string) []string) {
	t.Parallel()
	n = Nodes(t, 1, "/bin/sh")[0]
	require.NoError(t, os.MkdirAll(n.Path(binDir), 0o755))
	plugin := cnitest.Build(t, "../../examples/bridge-vxlan/cnikit-bridge")
	require.NoError(t, os.Symlink(plugin, n.Path(binDir+"/cnikit-bridge")))

	return n, func(network string) []string {
		ips, err := fs.Glob(os.DirFS(n.Path("/var/lib/cni/networks/"+network)), "10.*")
		require.NoError(t, err)
		return ips
	}
}

func attachAt(t *testing.T, p *Pod, config, ifName, ip string) *Pod {
	t.Helper()
	attached, err := p.TryAttach(config, ifName, map[string]any{"ips": []string{ip}})
	require.NoError(t, err)
	require.Equal(t, ip, attached.IPs[0].String())
	return attached
}

func TestAPodHasFurtherNetworks(t *testing.T) {
	n, leases := nodeWithPlugin(t)
	require.NoError(t, os.MkdirAll(n.Path(confDir), 0o755))
	require.NoError(t, os.WriteFile(n.Path(confDir+"/10-pods.conflist"), []byte(bridgeNetwork("pods", 1)), 0o644))
	blue, red := bridgeNetwork("blue", 2), bridgeNetwork("red", 3)

	pod, other := n.AddPod("shop/web"), n.NewPod("shop/db")
	onBlue, onRed := attachAt(t, pod, blue, "net1", "10.2.0.7"), attachAt(t, pod, red, "net2", "10.3.0.7")
	attachAt(t, other, blue, "net1", "10.2.0.8").Reach(onBlue)

	_, err := other.TryAttach(red, "net2", map[string]any{"ips": []string{"10.3.0.7"}})
	require.Error(t, err, "the IP is taken")
	require.NoError(t, errors.Join(pod.Check(), onBlue.Check(), onRed.Check()))

	onRed.Delete()
	assert.Empty(t, leases("red"))
	require.Error(t, onRed.Check())
	require.NoError(t, errors.Join(pod.Check(), onBlue.Check()))

	pod.Delete()
	assert.Empty(t, leases("pods"))
	assert.Equal(t, []string{"10.2.0.8"}, leases("blue"))
}

func TestGCRemovesOnlyTheLostPods(t *testing.T) {
	n, leases := nodeWithPlugin(t)
	blue := bridgeNetwork("blue", 2)
	lost := n.NewPod("shop/lost")
	onBlue := attachAt(t, lost, blue, "net1", "10.2.0.7")
	kept := attachAt(t, n.NewPod("shop/kept"), blue, "net1", "10.2.0.8")

	require.NoError(t, n.GC())
	require.NoError(t, onBlue.Check())

	require.NoError(t, n.GC(lost))
	assert.Equal(t, []string{"10.2.0.8"}, leases("blue"))
	require.Error(t, onBlue.Check())
	require.NoError(t, kept.Check())
}
