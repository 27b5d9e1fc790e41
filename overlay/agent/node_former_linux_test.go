package agent_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

func TestPodsStartBesideAFormerBridge(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.do(t, "ip link add cbr0 up type bridge", "ip addr add 10.244.1.1/24 dev cbr0")
	h.publish(t, nodeA())
	h.start(t, h.pluginFlags(t)...)

	h.awaitFinding(t, finding{Code: codes.FormerBridge, Subject: "cbr0", Text: []string{"ip link delete cbr0"}})
	h.awaitStatus(t, func(r report) bool { return r.Ready && len(r.Problems) == 0 })

	p := h.addPod(t, "pod")
	p.reach(t, netip.MustParseAddr("192.0.2.1"))
}

// CRI-O's default network has a cni0, too.
func TestABridgeOfAnotherNetworkHasOneFix(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA())
	h.do(t, "ip link add cni0 up type bridge", "ip addr add 10.85.0.1/16 dev cni0",
		"ip link add port master cni0 type veth peer name inner")
	h.start(t, h.pluginFlags(t)...)

	h.awaitOnlyFindings(t, finding{Code: codes.BridgeInUse, Subject: "cni0", Text: []string{"ip link delete cni0"}})
	require.Len(t, h.check(t, exitFindings).of("fail", "bridge"), 1)
}
