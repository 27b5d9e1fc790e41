package nodeagent

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/install"
)

func TestBandwidthIsChained(t *testing.T) {
	t.Parallel()
	const name = "cnikit-bandwidth"
	h, image := newHost(t), imageDir(t)
	args := []string{"-bandwidth", "-executables", image, "-bin-dir", h.path("bin")}
	out, err := h.ns.Command(t.Context(), agentProgram(t), append([]string{"install"}, args...)...).CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(out), "lacks "+name)
	require.NoError(t, os.Symlink("cnikit-bridge", filepath.Join(image, name)))

	own := strings.Replace(install.BridgeTemplate, "{{- range .Chained}}",
		`, {"type": "`+name+`", "egressRate": 1000000}{{- range .Chained}}`, 1)
	for template, want := range map[string][]string{
		"":                     {"cnikit-bridge", "cnikit-portmap", name},
		install.BridgeTemplate: {"cnikit-bridge", name},
		own:                    {"cnikit-bridge", name},
	} {
		require.NoError(t, os.RemoveAll(h.path("template")))
		if template != "" {
			require.NoError(t, os.WriteFile(h.path("template"), []byte(template), 0o600))
		}
		h.installOnce(t, append(args, "-pod-cidrs", "10.244.1.0/24", "-conflist-template", h.path("template"))...)
		list, err := chain.LoadNetwork(h.path("net.d"), "cnikit")
		require.NoError(t, err)
		var types []string
		for _, plugin := range list.Plugins {
			types = append(types, plugin.Type)
		}
		require.Equal(t, want, types)
		require.FileExists(t, h.path("bin", name))
		h.lists(t, "1.1.0", true)
	}
}
