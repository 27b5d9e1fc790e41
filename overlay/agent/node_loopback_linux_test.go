package agent_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/internal/codes"
)

const foreignScript = "#!/bin/sh\n"

// requireLoopback makes the call of containerd.
func (h *host) requireLoopback(t *testing.T) {
	t.Helper()
	list, err := chain.Parse([]byte(`{"cniVersion": "0.3.1", "name": "cni-loopback", "plugins": [{"type": "loopback"}]}`))
	require.NoError(t, err)
	a := chain.Attachment{ContainerID: "pod", NetNS: h.newPod(t, "pod").ns.Path(), IfName: "lo"}
	runner := chain.Runner{Path: []string{h.path("bin")}, CacheDir: t.TempDir()}
	result, err := runner.Add(t.Context(), list, a)
	require.NoError(t, err)
	require.Equal(t, "127.0.0.1/8", result.IPs[0].Address.String())
	require.NoError(t, runner.Del(t.Context(), list, a))
}

func TestAgentKeepsLoopbackUntilAnotherComes(t *testing.T) {
	t.Parallel()
	h, image := newHost(t), imageDir(t)
	path := h.path("bin", loopbackType)
	h.publish(t, nodeA())
	h.start(t, "-bin-dir", h.path("bin"), "-executables", image)
	require.Empty(t, h.awaitStatus(t, isSettled).Warnings)
	h.requireLoopback(t)
	require.NotContains(t, readText(t, h.path("bin", ".cnikit-agent.cnikit-installed")), loopbackType,
		"earlier agents read this record")

	h.replaceExecutable(t, loopbackType, foreignScript, 0o644)
	h.awaitFinding(t, finding{Code: codes.LoopbackMissing, Subject: loopbackType})

	require.NoError(t, os.Chmod(path, 0o755))
	h.awaitNoFinding(t, finding{Code: codes.LoopbackMissing})
	h.awaitStatus(t, isSettled)
	h.install(t, exitOK, "-executables", image, "-replace")
	require.Equal(t, foreignScript, readText(t, path))

	require.NoError(t, os.Remove(path))
	awaitFile(t, path)
	h.requireLoopback(t)
}

func TestUninstallLeavesLoopbackToAnotherNetwork(t *testing.T) {
	t.Parallel()
	for _, left := range []string{"", "loopback\n"} {
		h := newHost(t)
		h.install(t, exitOK, "-executables", imageDir(t))
		h.requireLoopback(t)
		if left != "" {
			h.put(t, "net.d/10-flannel.conflist", "{}")
		}

		h.uninstall(t, exitOK)
		require.Equal(t, left, h.do(t, "ls -A "+h.path("bin")))
	}
}

// An earlier cnikit-bridge is the bridge plugin under every name.
func TestAnotherPluginIsNotInstalledAsLoopback(t *testing.T) {
	t.Parallel()
	h, image := newHost(t), t.TempDir()
	for _, name := range defaultPlugins() {
		require.NoError(t, os.WriteFile(filepath.Join(image, name),
			[]byte(foreignScript+`echo '{"supportedVersions": ["1.0.0"]}'`), 0o755))
	}

	require.Regexp(t, "executable .*loopback.* containerd", h.install(t, exitOK, "-executables", image))
	require.NoFileExists(t, h.path("bin", loopbackType))
}

func TestPluginsThatOtherMeansInstall(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	bin := h.path("opt", "cni", "bin")
	mount := "mount --bind " + h.path("opt") +
		" /opt; for d in /etc/containerd /etc/crio; do [ ! -d $d ] || mount -t tmpfs none $d; done"
	require.NoError(t, os.Mkdir(h.path("opt"), 0o755))

	h.publish(t, nodeA())
	h.startInMounts(t, mount)
	r := h.awaitStatus(t, isSettled)
	assert.Empty(t, r.Warnings, "the plugins may be anywhere")
	assert.Regexp(t, "hostPort .*ignored", r.Features["hostPorts"])
	assert.NotContains(t, readText(t, h.conflist()), portmapType)
	h.stop(t)

	h.install(t, exitOK, "-executables", imageDir(t), "-bin-dir", bin)
	h.startInMounts(t, mount)
	awaitFileText(t, h.conflist(), combinedBridge, 1)

	for name, warning := range map[string]finding{
		portmapType: {Code: codes.HostPortsIgnored}, loopbackType: {Code: codes.LoopbackMissing},
	} {
		h.awaitNoFinding(t, warning)
		require.NoError(t, os.Remove(filepath.Join(bin, name)))
		h.awaitFinding(t, warning)
	}
	awaitFileText(t, h.conflist(), portmapType, 0)
	h.stop(t)

	require.Error(t, h.prepareInMounts(t, mount,
		append([]string{"check"}, h.fileFlags()...)...).Run())
	assert.Regexp(t,
		`\nFAIL +plugins +/opt/cni/bin .*\[loopback-missing\]\nFAIL +plugins .*\[host-ports-ignored\]`,
		h.log())
	assert.Regexp(t, `\nnote +mounts +/var/run/netns .*\[private-netns-mount\]`, h.log())
}
