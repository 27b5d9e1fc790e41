package agent_test

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPodsStartBesideAFormerBridge(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	for _, command := range []string{"ip link add cbr0 up type bridge", "ip addr add 10.244.1.1/24 dev cbr0"} {
		h.do(t, command)
	}
	h.publish(t, nodeA())
	h.start(t, "-bin-dir", h.path("bin"), "-executables", imageDir(t))
	h.status(t, func(r report) bool {
		return r.Ready && len(r.Problems) == 0 &&
			slices.ContainsFunc(r.Warnings, func(w string) bool { return strings.HasSuffix(w, "ip link delete cbr0") })
	})
	p := h.newPod(t, "pod")
	require.NoError(t, p.add(t))
	p.reach(t, netip.MustParseAddr("192.0.2.1"))
}
