package agent_test

import (
	"context"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/flock"
)

// defaultPlugins returns the executables that the agent installs by default.
func defaultPlugins() []string { return append(separatePlugins(), combinedBridge, combinedPTP) }

// separatePlugins returns the default plugins except for the combined ones, which the last release lacks.
func separatePlugins() []string {
	return []string{"cnikit-bridge", "cnikit-ipam", portmapType, "cnikit-ptp"}
}

// pluginOf returns the value of -plugin for a test.
func pluginOf(t testing.TB) string {
	if strings.HasPrefix(t.Name(), "TestWithPTP/") {
		return "ptp"
	}
	return "bridge"
}

// imageDir makes a directory with the plugins, as in an image. The paths may be links, because the
// agent installs the content.
func imageDir(t testing.TB) string {
	dir, program := t.TempDir(), cnitest.Build(t, example+"cnikit-bridge")
	for _, name := range defaultPlugins() {
		require.NoError(t, os.Symlink(program, filepath.Join(dir, name)))
	}
	return dir
}

// pluginFlags returns the flags with which the agent installs the plugins, and further flags.
func (h *host) pluginFlags(t testing.TB, flags ...string) []string {
	return slices.Concat([]string{"-bin-dir", h.path("bin"), "-executables", imageDir(t)}, flags)
}

// callPlugins acts as the container runtime: fn gets a runner for the installed plugins, and the current conflist.
func (h *host) callPlugins(t testing.TB, fn func(chain.Runner, *chain.List) error) error {
	return fn(h.node.Runner(t, h.path("bin"), h.path("cache")), h.runtimeList(t))
}

// runtimeList returns the current conflist with its drop-ins.
func (h *host) runtimeList(t testing.TB) *chain.List {
	list, err := chain.LoadNetwork(h.path("net.d"), "cnikit")
	require.NoError(t, err)
	return list
}

// runtimeStatus returns the error of STATUS.
func (h *host) runtimeStatus(t testing.TB) error {
	return h.callPlugins(t, func(r chain.Runner, l *chain.List) error {
		return r.Status(context.WithoutCancel(t.Context()), l)
	})
}

const allVersions = `"0.4.0","1.0.0","1.1.0"`

// putPlugin installs a plugin that supports only VERSION.
func (h *host) putPlugin(t *testing.T, name, versions string) {
	t.Helper()
	require.NoError(t, os.MkdirAll(h.path("bin"), 0o755))
	script := "#!/bin/sh\necho '{\"cniVersion\":\"1.0.0\",\"supportedVersions\":[" + versions + "]}'\n"
	h.replaceExecutable(t, name, script, 0o755)
}

// replaceExecutable acts as a foreign installer. It does not take the directory's lock, so the agent would delete a
// temporary file of install.WriteFile as a leftover.
func (h *host) replaceExecutable(t testing.TB, name, content string, mode os.FileMode) {
	require.NoError(t, disk.Replace(h.path("bin", name), ".foreign-*", []byte(content), mode))
}

const portmapPlugin = `{"type": "cnikit-portmap", "capabilities": {"portMappings": true}}`

// templateWith returns the template of the bridge with a chained plugin.
func templateWith(plugin string) string {
	const chained = "{{- range .Chained}}"
	return strings.Replace(install.BridgeTemplate, chained, ", "+plugin+chained, 1)
}

func (h *host) putConflist(t testing.TB, content string) {
	require.NoError(t, install.WriteFile(h.conflist(), install.File{Content: []byte(content)}))
}

// leases returns the reserved addresses of the host.
func (h *host) leases(t testing.TB) []string {
	entries, err := os.ReadDir(h.path("leases", "cnikit"))
	require.NoError(t, err)
	var taken []string
	for _, e := range entries {
		if _, err := netip.ParseAddr(e.Name()); err == nil {
			taken = append(taken, e.Name())
		}
	}
	return taken
}

// putLease writes a lease under the lock, as host-local does. Otherwise the agent could index the file while it is
// still empty, and a DEL would not find its owner for ten seconds.
func (h *host) putLease(t testing.TB, network, ip, owner string) {
	dir := filepath.Join("leases", network)
	h.put(t, filepath.Join(dir, "lock"), "")
	lock, err := flock.Lock(t.Context(), step, func() (*os.File, error) { return os.Open(h.path(dir, "lock")) })
	require.NoError(t, err)
	defer flock.Unlock(lock)

	h.put(t, filepath.Join(dir, ip), owner)
}
