package cnitest_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The combined plugins have no package of their own, so their default configurations are examined here.
func TestCombinedPluginsConform(t *testing.T) {
	cnitest.Need(t, "nft_fib")
	testenv.Kernel(t, testenv.Bridge, testenv.Veth)
	for _, name := range []string{"cnikit-portmap-bridge", "cnikit-portmap-ptp"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			target, err := cnitest.KnownTarget(name, "cnikit-ipam")
			require.NoError(t, err)
			require.Contains(t, target.Capabilities, "portMappings")

			target.Path = plugintest.Path(t, name+"=cnikit-bridge", "cnikit-ipam=cnikit-bridge") // as in the image
			plugintest.Conform(t, target, "^check/", 8)
		})
	}
}
