package agent_test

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

// A plugin that the runtime does not find would fail every pod.
func TestBandwidthThatOtherMeansInstall(t *testing.T) {
	t.Parallel()
	const name, warning = "cnikit-bandwidth", "the bandwidth annotations of pods are ignored"
	h := newHost(t)
	bin := h.path("opt", "cni", "bin")
	require.NoError(t, os.Mkdir(h.path("opt"), 0o755))
	out, err := h.install(t, "-executables", imageDir(t), "-bin-dir", bin)
	require.NoError(t, err, out)
	h.publish(t, nodeA())
	h.startInMounts(t, "mount --bind "+h.path("opt")+
		" /opt; for d in /etc/containerd /etc/crio; do [ ! -d $d ] || mount -t tmpfs none $d; done", "-bandwidth")
	h.awaitWarning(t, warning, true)
	h.shows(t, "cat "+h.conflist(), portmapType, 1)
	require.NotContains(t, readText(t, h.conflist()), name)

	require.NoError(t, os.Symlink("cnikit-bridge", filepath.Join(bin, name)))
	h.shows(t, "cat "+h.conflist(), name, 1)
	h.awaitWarning(t, warning, false)
	h.lists(t, "1.1.0", true)
}
