package agent_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
)

func TestInstall(t *testing.T) {
	long(t)
	h := newHost(t)
	image := imageDir(t)
	h.install(t, exitOK, "-executables", image)
	for _, name := range defaultPlugins() {
		want, err := os.ReadFile(filepath.Join(image, name))
		require.NoError(t, err)
		got, err := os.ReadFile(h.path("bin", name))
		require.NoError(t, err)
		assert.Equal(t, len(want), len(got))
	}
	assert.NoDirExists(t, h.path("net.d"), "no conflist without Pod CIDRs")

	require.NoError(t, os.WriteFile(h.path("bin", "cnikit-ipam"), []byte("mine"), 0o755))
	h.install(t, exitOK, "-executables", image)

	require.NoError(t, os.RemoveAll(h.path("bin")))
	require.NoError(t, os.Mkdir(h.path("bin"), 0o755))
	require.NoError(t, os.WriteFile(h.path("bin", "cnikit-ipam"), []byte("mine"), 0o755))
	out := h.install(t, exitFailed, "-executables", image)
	assert.Contains(t, out, "install "+h.path("bin", "cnikit-ipam"))
	assert.Regexp(t, "; remove it, .*cnikit-agent install -replace", out)
	assert.NoFileExists(t, h.path("bin", "cnikit-bridge"), "all or nothing")

	h.install(t, exitOK, "-executables", image, "-replace")

	out = h.install(t, exitFailed, "-executables", h.path("nowhere"))
	assert.Regexp(t, `^cnikit-agent: -executables="`+regexp.QuoteMeta(h.path("nowhere"))+
		`": lacks cnikit-bridge and cnikit-ipam; .*directory.*\n$`, out)
}

func TestRunNeedsThePluginsThatItIsToKeep(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	image := imageDir(t)
	require.NoError(t, os.Remove(filepath.Join(image, "cnikit-ipam")))

	cmd := h.prepare(t, "run", "-node", "a", "-bin-dir", h.path("bin"), "-executables", image)
	require.Error(t, cmd.Run())
	assert.Contains(t, h.log(), `cnikit-agent: -executables="`+image+`": lacks cnikit-ipam; `)
}

// Without privileges, the program fails at once and names the missing ones.
func TestPrivilegesAreNeeded(t *testing.T) {
	t.Parallel()
	cnitest.Need(t)
	setpriv := cnitest.Tool(t, "setpriv")
	dir := filepath.Join(t.TempDir(), "closed")
	require.NoError(t, os.Mkdir(dir, 0o500))

	for want, args := range map[string][]string{
		"run as root (CAP_NET_ADMIN; this process has 0x0000000000000000)": {"run", "-node", "a"},
		"not permitted to configure the network: run as root ":             {"uninstall"},
		"permission denied; run as root, or as the owner of the directories": {
			"install", "-bin-dir", filepath.Join(dir, "bin"), "-executables", imageDir(t),
		},
	} {
		args = append([]string{"--bounding-set=-all", "--inh-caps=-all", agentProgram(t)}, args...)
		out, err := exec.CommandContext(t.Context(), setpriv, args...).CombinedOutput()
		require.Error(t, err)
		assert.Contains(t, string(out), want)
	}
}

// A host without an agent gets a working network.
func TestInstallWithAConflist(t *testing.T) {
	long(t)
	h := newHost(t)
	h.install(t, exitOK, "-executables", imageDir(t), "-conf-dir", h.path("net.d"), "-data-dir", h.path("leases"),
		"-pod-cidrs", "10.9.8.0/24,fd00:98::/64", "-mtu", "1400")
	require.NoError(t, h.runtimeStatus(t))

	one, other := h.addPod(t, "one"), h.addPod(t, "other")
	for _, ip := range other.ips {
		one.reach(t, ip)
	}

	require.NoError(t, one.del(t))
	require.NoError(t, other.del(t))
}

// A runtime must not see a conflist before its plugins exist.
func TestTheConflistWaitsForThePlugins(t *testing.T) {
	long(t)
	h := newHost(t)
	foreign := h.path("bin", "cnikit-bridge")
	require.NoError(t, os.Mkdir(h.path("bin"), 0o755))
	require.NoError(t, os.WriteFile(foreign, []byte("mine"), 0o755))

	h.publish(t, nodeA())
	h.start(t, h.pluginFlags(t, "-resync", "50ms")...)
	failing := finding{
		Code: codes.TargetFailing, Subject: "executables",
		Text: []string{foreign, "cnikit-agent install -replace"},
	}
	h.awaitFirstNotReady(t, failing)
	assert.NoFileExists(t, h.conflist())

	require.NoError(t, os.Remove(foreign))
	h.awaitStatus(t, isReady)
	assert.FileExists(t, h.conflist())
	require.NoError(t, h.runtimeStatus(t))
}

func TestAgentRepairsThePlugins(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	h.startReady(t, h.pluginFlags(t)...)

	require.NoError(t, os.Remove(h.path("bin", "cnikit-bridge")))
	awaitFile(t, h.path("bin", "cnikit-bridge"))
}

// The name of the network identifies our conflist, also after other changes, and install reports a
// foreign conflist.
func TestAConflistIsOursByItsNetwork(t *testing.T) {
	long(t)
	h := newHost(t)
	require.NoError(t, os.Mkdir(h.path("net.d"), 0o755))
	flags := []string{"-executables", imageDir(t), "-conf-dir", h.path("net.d"), "-pod-cidrs", "10.9.8.0/24"}

	for foreign, want := range map[string]string{
		`{"name":"theirs","plugins":[{"type":"p"}]}`: `: is the conflist of network "theirs", not of "cnikit"`,
		"mine": ": is not a conflist: parse network configuration: decode JSON: line 1, column 1: invalid character",
	} {
		h.putConflist(t, foreign)
		out := h.install(t, exitFailed, flags...)
		assert.Contains(t, out, "cnikit-agent: nothing is installed: "+h.conflist()+want)
		assert.Regexp(t, "; remove it, .*-conflist.*-replace", out)
		assert.Equal(t, foreign, readText(t, h.conflist()))
		assert.NoDirExists(t, h.path("bin"))
	}

	h.install(t, exitOK, append(flags, "-replace")...)
	assert.Contains(t, readText(t, h.conflist()), combinedBridge)

	h.putConflist(t, `{"name":"cnikit","plugins":[{"type":"p"}]}`)
	h.install(t, exitOK, flags...)
	assert.Contains(t, readText(t, h.conflist()), combinedBridge)

	h.putConflist(t, `{"name":"cnikit","plugins":[{"type":"p"}]}`)
	h.uninstall(t, exitOK)
	assert.NoFileExists(t, h.conflist())
}
