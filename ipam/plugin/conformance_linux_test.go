package plugin_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// TestConformance checks that the plugin meets the specification without a warning, as a program with
// its default configuration and in this process with addresses of both families.
func TestConformance(t *testing.T) {
	testenv.NetAdmin(t)
	t.Run("program", func(t *testing.T) {
		testenv.Long(t)
		target, err := cnitest.KnownTarget(plugin.Type, "")
		require.NoError(t, err)
		target.Path = plugintest.Path(t, plugin.Type)
		cnitest.Run(t, target, cnitest.Options{Strict: true, Parallel: true})
	})
	t.Run("handler", func(t *testing.T) {
		cnitest.Run(t, cnitest.Target{
			Plugin: plugin.Type, Handler: plugin.Plugin().Handler(),
			Config: []byte(`{
				"type": "cnikit-ipam",
				"ipam": {"type": "cnikit-ipam", "ranges": [[{"subnet": "10.1.0.0/24"}], [{"subnet": "fd00:1::/64"}]], "dataDir": "{{dir}}"}
			}`),
		}, cnitest.Options{Strict: true, Parallel: true})
	})
}
