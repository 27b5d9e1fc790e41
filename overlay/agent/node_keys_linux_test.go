package agent_test

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

func TestKeyCommandsFindTheNodesNetwork(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	require.NoError(t, os.Mkdir(h.path("lib"), 0o700))

	// The defaults must not reach the key files or the socket of an agent that runs on this machine.
	run := func(args ...string) string {
		const script = `mount --bind "$0" /var/lib && { [ ! -d /run/cnikit ] || mount -t tmpfs t /run/cnikit; } && exec "$@"`
		line := append([]string{"-m", "sh", "-c", script, h.path("lib"), agentProgram(t)}, args...)
		out, _ := h.ns.Command(t.Context(), cnitest.Tool(t, "unshare"), line...).CombinedOutput()
		return string(out)
	}
	requireKeyOf := func(path string, args ...string) {
		t.Helper()
		printed := run(args...)
		keys, err := wireguard.ReadKeys(path)
		require.NoError(t, err, printed)
		require.Equal(t, keys.Published()+"\n", printed)
	}

	h.startReady(t, "-network=cbr0", "-wireguard-key-file", h.keyFile())
	h.awaitSocket(t)
	requireKeyOf(h.keyFile(), "public-key", "-status-file", h.statusFile())
	requireKeyOf(h.keyFile(), "rotate-key", "-wait=0", "-status-file", h.statusFile())

	ofNetwork := h.path("lib", "cnikit", "wireguard-cbr0.key")
	h.stop(t)
	require.Contains(t, run("public-key", "-status-file", h.statusFile()), "the agent does not answer")
	requireKeyOf(ofNetwork, "public-key")

	h.do(t, "ip link del cnikit.5000")
	requireKeyOf(ofNetwork, "rotate-key", "-wait=0")

	requireKeyOf(h.path("lib", "cnikit", "wireguard-storage.key"), "public-key", "-network=storage")
	require.Contains(t, run("public-key"), "set -network")
	require.NoFileExists(t, h.path("lib", "cnikit", "wireguard.key"))
}
