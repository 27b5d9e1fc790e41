package cnitest_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/ptp"
	ipam "github.com/cnikit/cnikit/ipam/plugin"
)

// docs/sdk/test-a-plugin.md shows this test.

func TestPodReachesAnotherMachine(t *testing.T) {
	cnitest.Need(t, "bridge", "veth")
	plugin := ptp.Plugin()
	plugin.Delegates = cni.Builtin{ipam.Type: ipam.Plugin().Handler()}
	runtime := cnitest.NewLifecycle(t, cnitest.Target{Handler: plugin.Handler(), Config: []byte(`{
		"name": "test", "type": "cnikit-ptp", "ipMasq": true,
		"ipam": {"type": "cnikit-ipam", "subnet": "10.1.0.0/24", "routes": [{"dst": "0.0.0.0/0"}], "dataDir": "{{dir}}"}
	}`)})

	lan, err := cnitest.NewNamespace()
	require.NoError(t, err)
	defer lan.Close()
	server, err := cnitest.NewNamespace()
	require.NoError(t, err)
	defer server.Close()

	underlay, err := cnitest.NewUnderlay(lan, 1500)
	require.NoError(t, err)
	require.NoError(t, underlay.Join(t.Context(), runtime.Node(), "eth1", netip.MustParsePrefix("10.9.0.1/24")))
	require.NoError(t, underlay.Join(t.Context(), server, "eth0", netip.MustParsePrefix("10.9.0.2/24")))

	_, err = runtime.Add()
	require.NoError(t, err)
	_, err = runtime.Container().Ping(t.Context(), cnitest.Ping{To: netip.MustParseAddr("10.9.0.2")})
	require.NoError(t, err)
	require.NoError(t, runtime.Del())
}
