package agent

import (
	"cmp"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ptp"
)

func TestAutoPicksOnlyAPluginOfTheProgram(t *testing.T) {
	for name, c := range map[string]struct {
		builtin, files []string
		only           string // empty: either
	}{
		"both built in":            {builtin: []string{"cnikit-bridge", "cnikit-ptp"}},
		"both as files":            {files: []string{"cnikit-bridge", "cnikit-ptp"}},
		"both under its own names": {builtin: []string{"mine-bridge", "mine-ptp"}},
		"bridge built in":          {builtin: []string{"cnikit-bridge"}, only: "bridge"},
		"bridge as a file":         {files: []string{"cnikit-bridge"}, only: "bridge"},
		"ptp as a file":            {files: []string{"cnikit-ptp"}, only: "ptp"},
		"its own ptp":              {builtin: []string{"mine-ptp"}, only: "ptp"},
		"its own bridge, our ptp":  {builtin: []string{"mine-bridge", "cnikit-ptp"}, only: "bridge"},
		"its own ptp, our bridge":  {builtin: []string{"mine-ptp"}, files: []string{"cnikit-bridge"}, only: "ptp"},
	} {
		plugins := cni.Builtin{}
		for _, kind := range c.builtin {
			plugins[kind] = ptp.Plugin().Handler()
		}

		o := newOptions(Config{
			Program: "mine", Node: "a", Network: "limits", Backend: plain{}, Plugins: plugins,
			Conflist:    Conflist{Dir: t.TempDir(), Bridge: "absent"},
			Executables: Executables{Dir: t.TempDir(), From: linksToSelf(t, c.files...)},
		}, t.Output(), t.Output())
		require.NoError(t, configureRun(t, o), name)

		for _, suitsTheKernel := range []string{"bridge", "ptp"} {
			got := o.limitChoice(pluginChoice{plugin: suitsTheKernel}).plugin
			assert.Equal(t, cmp.Or(c.only, suitsTheKernel), got, name)
		}
	}
}
