package flowtable

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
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
