package agent_test

import (
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// serveHostPort starts the agent, and a pod that listens behind the host port 8080.
func serveHostPort(t *testing.T, h *host) (*pod, net.Listener) {
	h.publish(t, nodeA())
	h.start(t, "-bin-dir", h.path("bin"), "-executables", imageDir(t))
	h.status(t, isReady)
	p := h.newPod(t, "pod")
	p.ports = []map[string]any{{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}}
	require.NoError(t, p.add(t))
	var server net.Listener
	require.NoError(t, p.ns.Do(func() (err error) { server, err = net.Listen("tcp", ":80"); return err }))
	t.Cleanup(func() { _ = server.Close() })
	return p, server
}

// awaitHostPort connects to the host port until it answers.
func (h *host) awaitHostPort(t *testing.T) {
	t.Helper()
	require.Eventually(t, func() bool {
		return h.ns.Do(func() error {
			client, err := net.DialTimeout("tcp", "127.0.0.1:8080", time.Second)
			if err != nil {
				return err
			}
			return client.Close()
		}) == nil
	}, patience, 20*time.Millisecond)
}

func TestHostPortsReturnAfterAReloadOfTheFirewall(t *testing.T) {
	if !long(t) {
		return
	}
	h := newHost(t)
	p, _ := serveHostPort(t, h)
	h.do(t, "nft flush ruleset")
	h.awaitHostPort(t)
	require.NoError(t, p.check(t))

	h.kill(t)
	h.do(t, "nft flush ruleset")
	require.Error(t, p.check(t), "without an agent")
	h.start(t, "-bin-dir", h.path("bin"), "-executables", imageDir(t))
	h.awaitHostPort(t)
	require.NoError(t, p.check(t))
}

func TestASavedRulesetLosesThePortsOfDeletedPods(t *testing.T) {
	if !long(t) {
		return
	}
	h := newHost(t)
	p, _ := serveHostPort(t, h)
	saved := h.do(t, "nft list ruleset")
	require.Contains(t, saved, "8080")
	require.NoError(t, os.WriteFile(h.path("saved.nft"), []byte("flush ruleset\n"+saved), 0o600))
	require.NoError(t, p.del(t))

	h.do(t, "nft -f "+h.path("saved.nft"))
	require.Eventually(t, func() bool { return !strings.Contains(h.do(t, "nft list ruleset"), "8080") },
		patience, 20*time.Millisecond)
}

func TestUninstallRemovesThePortsOfADeadPod(t *testing.T) {
	if !long(t) {
		return
	}
	h := newHost(t)
	before := h.state(t)
	p, server := serveHostPort(t, h)
	h.end(t)
	require.NoError(t, server.Close())
	require.NoError(t, p.ns.Remove())
	h.shows(t, "ip link show type veth", ": veth", 0)
	require.Contains(t, h.do(t, "nft list ruleset"), "8080")

	out, err := h.uninstall(t)
	require.NoError(t, err, out)
	require.Empty(t, before.Diff(h.state(t)))
}
