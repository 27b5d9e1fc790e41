package flowtable

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
)

func TestEachReadingSeesSilentChangesInsidePods(t *testing.T) {
	node := rig.NewHost(t)
	pod := node.Pod("port", "", "10.1.0.2/24")
	rig.Must(t, node.Conn.SetAlias(pod.Port, alias("port")))
	k := newKernel(Config{Network: "cnikit"})
	for i, added := range []string{"10.1.0.3/32", "10.1.0.4/32"} {
		pod.Up("eth0", added)
		var h host
		require.NoError(t, k.readLinks(node.Conn, network{}, &h))
		require.Len(t, h.pods, 1)
		require.Len(t, h.pods[0].addrs, 2+i)
	}
}

func TestASecondDeviceOfABackendWithDefaultNamesIsFound(t *testing.T) {
	for mark, isSecond := range map[string]bool{
		"set v1 alias \"cnikit vxlan cnikit.6000\"":                   true,
		"property add dev v1 altname cnikit.6000-proto155-v5000p4789": true,
		"property add dev v1 altname cnikit.5000-proto157-v5000p4789": false,
	} {
		node := rig.NewHost(t)
		node.IP("link add v1 type bridge", "link "+mark)
		k := newKernel(Config{Network: "cnikit", Backend: overlay.Description{Device: "cnikit.6000"}})

		var h host
		require.NoError(t, k.readLinks(node.Conn, network{}, &h))
		require.Equal(t, isSecond, h.secondTunnel == "v1", mark)
	}
}
