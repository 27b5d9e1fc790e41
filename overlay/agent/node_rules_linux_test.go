package agent_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// awaitHostPort connects to the host port until it answers.
func (h *host) awaitHostPort(t *testing.T) {
	t.Helper()
	require.Eventually(t, func() bool { return dial(h.ns, "127.0.0.1:8080", time.Second) == nil }, patience, step)
}

func TestHostPortsReturnAfterAReloadOfTheFirewall(t *testing.T) {
	long(t)
	h := newHost(t)
	p, _ := serveHostPort(t, h)

	h.do(t, "nft flush ruleset")
	h.awaitHostPort(t)
	require.NoError(t, p.check(t))

	h.kill(t)
	h.do(t, "nft flush ruleset")
	require.Error(t, p.check(t), "without an agent")
	h.start(t, h.pluginFlags(t)...)
	h.awaitHostPort(t)
	require.NoError(t, p.check(t))
}

func TestASavedRulesetLosesThePortsOfDeletedPods(t *testing.T) {
	long(t)
	h := newHost(t)
	p, _ := serveHostPort(t, h)

	saved := h.do(t, "nft list ruleset")
	require.Contains(t, saved, "8080")
	h.put(t, "saved.nft", "flush ruleset\n"+saved)
	require.NoError(t, p.del(t))

	h.do(t, "nft -f "+h.path("saved.nft"))
	h.awaitOutput(t, "nft list ruleset", "8080", 0)
}

func TestUninstallRemovesThePortsOfADeadPod(t *testing.T) {
	long(t)
	h := newHost(t)
	before := h.state(t)
	p, server := serveHostPort(t, h)

	h.stop(t)
	require.NoError(t, server.Close())
	require.NoError(t, p.ns.Remove())
	h.awaitOutput(t, "ip link show type veth", ": veth", 0)
	require.Contains(t, h.do(t, "nft list ruleset"), "8080")

	h.uninstall(t, exitOK)
	require.Empty(t, before.Diff(h.state(t)))
}
