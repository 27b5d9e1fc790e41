package portmap_test

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/plugintest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestConformance(t *testing.T) {
	cnitest.Need(t, "nft_fib")
	testenv.Kernel(t, testenv.Veth)
	target, err := cnitest.KnownTarget("portmap", "")
	require.NoError(t, err)
	target.Plugin, target.Path = "cnikit-portmap", plugintest.Path(t, "cnikit-portmap")
	target.Config = bytes.ReplaceAll(target.Config, []byte(`"portmap"`), []byte(`"cnikit-portmap"`))
	plugintest.Conform(t, target, "^check/", 8)
}
