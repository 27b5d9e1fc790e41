package bridge_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestConformance checks that the plugin meets the specification, as a program with its default configuration and
// in this process with addresses of both families.
func TestConformance(t *testing.T) {
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	path := plugintest.Path(t, "cnikit-bridge", "cnikit-ipam")
	t.Run("program", func(t *testing.T) {
		t.Parallel()
		target, err := cnitest.KnownTarget("cnikit-bridge", "cnikit-ipam")
		require.NoError(t, err)
		target.Path = path
		plugintest.Conform(t, target, "^check/", 8)
	})
	// Without macspoofchk: if a plugin changes the MAC address later, the container loses its connection, and
	// CHECK reports it.
	t.Run("handler", func(t *testing.T) {
		t.Parallel()
		plugintest.Conform(t, cnitest.Target{
			Plugin: "cnikit-bridge", Handler: bridge.Plugin().Handler(), Path: path,
			Config: []byte(`{
				"type": "cnikit-bridge", "isDefaultGateway": true, "hairpinMode": true, "mtu": 1400,
				"ipMasq": true, "portIsolation": true,
				"ipam": {"type": "cnikit-ipam", "ranges": [[{"subnet": "10.1.0.0/24"}], [{"subnet": "fd00:1::/64"}]], "dataDir": "{{dir}}"}
			}`),
		}, "^check/", 0)
	})
}
