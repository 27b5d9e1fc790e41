package pods

import (
	"cmp"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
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

		from := t.TempDir()
		for _, kind := range c.files {
			require.NoError(t, os.WriteFile(filepath.Join(from, kind), nil, 0o755))
		}

		r := Request{Files: conflist.Settings{
			Program: "mine", Network: "limits", Dir: t.TempDir(), Name: "10-limits.conflist",
			BinDir: t.TempDir(), From: from, Builtin: plugins,
		}}
		for _, suitsTheKernel := range []string{"bridge", "ptp"} {
			got := r.limitChoice(Choice{Plugin: suitsTheKernel}).Plugin
			assert.Equal(t, cmp.Or(c.only, suitsTheKernel), got, name)
		}
	}
}

func TestANodeKeepsOnlyAPluginOfTheProgram(t *testing.T) {
	dir := t.TempDir()
	const present = `{"cniVersion": "1.1.0", "name": "limits", "plugins": [{"type": "cnikit-bridge", "bridge": "cni0"}]}`
	require.NoError(t, os.WriteFile(filepath.Join(dir, "10-limits.conflist"), []byte(present), 0o600))

	handler := ptp.Plugin().Handler()
	for want, plugins := range map[string]cni.Builtin{
		"bridge": {"mine-ptp": handler, "mine-bridge": handler},
		"ptp":    {"mine-ptp": handler},
	} {
		choice := Choose(Request{Keep: true, Files: conflist.Settings{
			Program: "mine", Network: "limits", Dir: dir, Name: "10-limits.conflist", Plugin: "ptp",
			BinDir: t.TempDir(), From: t.TempDir(), Builtin: plugins,
		}})
		assert.Equal(t, want, choice.Plugin)
	}
}
