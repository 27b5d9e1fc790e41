package agent_test

import (
	"context"
	"crypto/rand"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

const podRangesFlag = "-wireguard-pod-ranges=10.244.0.0/16,fd00::/24"

// newWireGuardCluster returns two hosts that can run both backends. wireguard-go stands in for a missing device.
func newWireGuardCluster(t *testing.T) *cluster {
	c := newWireGuardClusterWithoutRanges(t)
	for _, h := range c.hosts {
		h.flags = append(h.flags, podRangesFlag)
	}
	return c
}

func newWireGuardClusterWithoutRanges(t *testing.T) *cluster {
	cnitest.NeedRoot(t)
	c := newCluster(t, 2)
	for _, h := range c.hosts {
		h.flags = append(h.flags, "-hold-deletes=200ms", "-wireguard-key-file", h.keyFile())
		if h.hasWireGuard(t) {
			continue
		}
		h.userspaceWireGuard = true
		userspace := testenv.WireGuardGo(t)
		device := "wg" + rand.Text()[:10] // the hosts share the directory of the sockets
		h.flags = append(h.flags, "-wireguard-device", device, "-wireguard-userspace", userspace)
		t.Cleanup(func() { // ends the process
			_ = h.ns.Command(context.WithoutCancel(t.Context()), cnitest.Tool(t, "ip"), "link", "del", device).Run()
		})
	}
	return c
}

func (h *host) hasWireGuard(t *testing.T) bool {
	if h.ns.Command(t.Context(), cnitest.Tool(t, "ip"), "link", "add", "probe", "type", "wireguard").Run() != nil {
		return false
	}
	h.do(t, "ip link del probe")
	return true
}

func (h *host) keyFile() string { return h.path("keys", "wireguard.key") }

// runKeyCommand runs public-key or rotate-key, and returns the printed key.
func (h *host) runKeyCommand(t *testing.T, args ...string) string {
	t.Helper()
	code, stdout, stderr := execute(t, append(args, "-wireguard-key-file", h.keyFile())...)
	require.Zero(t, code, stderr)
	return strings.TrimSpace(stdout)
}

func (c *cluster) publishKeys(t *testing.T) {
	for i, h := range c.hosts {
		c.publishKey(t, i, h.runKeyCommand(t, "public-key"))
	}
}

func (c *cluster) publishKey(t *testing.T, i int, key string) {
	c.nodes[i].Data = map[string]string{wireguard.PublicKeyData: key}
	c.publish(t)
}
