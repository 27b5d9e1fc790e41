package agent_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/codes"
)

func TestBandwidthIsChained(t *testing.T) {
	t.Parallel()
	const name = "cnikit-bandwidth"
	h, image := newHost(t), imageDir(t)
	args := []string{"-bandwidth", "-executables", image, "-bin-dir", h.path("bin")}
	require.Contains(t, h.install(t, exitFailed, args...), "lacks "+name)
	require.NoError(t, os.Symlink("cnikit-bridge", filepath.Join(image, name)))

	own := templateWith(`{"type": "` + name + `", "egressRate": 1000000}`)
	for template, want := range map[string][]string{
		"":                     {combinedBridge, name},
		install.BridgeTemplate: {"cnikit-bridge", "cnikit-portmap", name},
		own:                    {"cnikit-bridge", name, "cnikit-portmap"},
	} {
		require.NoError(t, os.RemoveAll(h.path("template")))
		if template != "" {
			h.put(t, "template", template)
		}
		h.installConflist(t, append(args, "-pod-cidrs", "10.244.1.0/24", "-conflist-template", h.path("template"))...)
		list, err := chain.LoadNetwork(h.path("net.d"), "cnikit")
		require.NoError(t, err)
		var types []string
		for _, plugin := range list.Plugins {
			types = append(types, plugin.Type)
		}
		require.Equal(t, want, types)
		require.FileExists(t, h.path("bin", name))
		h.awaitConflistWith(t, `"1.1.0"`)
	}
}

// A plugin that the runtime does not find would fail every pod.
func TestBandwidthThatOtherMeansInstall(t *testing.T) {
	t.Parallel()
	const name = "cnikit-bandwidth"
	warning := finding{Code: codes.BandwidthIgnored, Subject: name}
	h := newHost(t)
	bin := h.path("opt", "cni", "bin")
	require.NoError(t, os.Mkdir(h.path("opt"), 0o755))
	h.install(t, exitOK, "-executables", imageDir(t), "-bin-dir", bin)

	h.publish(t, nodeA())
	h.startInMounts(t, "mount --bind "+h.path("opt")+
		" /opt; for d in /etc/containerd /etc/crio; do [ ! -d $d ] || mount -t tmpfs none $d; done", "-bandwidth")
	h.awaitFinding(t, warning)
	awaitFileText(t, h.conflist(), combinedBridge, 1)
	require.NotContains(t, readText(t, h.conflist()), name)

	require.NoError(t, os.Symlink("cnikit-bridge", filepath.Join(bin, name)))
	awaitFileText(t, h.conflist(), name, 1)
	h.awaitNoFinding(t, warning)
	h.awaitConflistWith(t, `"1.1.0"`)
}
