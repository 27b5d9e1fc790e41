package portmap_test

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestConformance(t *testing.T) {
	testenv.Kernel(t, testenv.Veth)
	cases := "^check/"
	if testenv.Everything(t) {
		cases = ""
	}
	dir := t.TempDir()
	require.NoError(t, os.Symlink(testenv.Build(t, "github.com/cnikit/cnikit/examples/bridge-vxlan/cnikit-portmap"),
		filepath.Join(dir, "cnikit-portmap")))
	target, err := cnitest.KnownTarget("portmap", "")
	require.NoError(t, err)
	target.Plugin, target.Path = "cnikit-portmap", []string{dir}
	target.Config = bytes.ReplaceAll(target.Config, []byte(`"portmap"`), []byte(`"cnikit-portmap"`))
	cnitest.Run(t, target, cnitest.Options{Run: cases, Strict: true, Parallel: true, Kills: testenv.Scale(t, 8)})
}
