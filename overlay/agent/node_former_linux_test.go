package agent_test

import (
	"net/netip"
	"testing"
)

func TestPodsStartBesideAFormerBridge(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.do(t, "ip link add cbr0 up type bridge", "ip addr add 10.244.1.1/24 dev cbr0")
	h.publish(t, nodeA())
	h.start(t, h.pluginFlags(t)...)
	h.awaitWarning(t, finding("former-bridge", "cbr0", "ip link delete cbr0"), true)
	h.status(t, func(r report) bool { return r.Ready && len(r.Problems) == 0 })
	p := h.addPod(t, "pod")
	p.reach(t, netip.MustParseAddr("192.0.2.1"))
}
