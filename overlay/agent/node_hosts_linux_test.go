package agent_test

import (
	"os"
	"testing"

	"github.com/cnikit/cnikit/internal/test/rig"
)

func TestAPodCIDRWithTheGatewayIsReported(t *testing.T) {
	t.Parallel()
	h := newHost(t, nodeA(), nodeB())
	h.do(t, "ip address add 10.244.9.1/16 dev eth0", "ip route replace default via 10.244.9.254")
	h.startReady(t, "-resync=200ms")
	h.unwarned(t)

	for gateway, node := range map[string]string{"10.244.1.1": `"a"`, "10.244.2.1": `"b"`} {
		h.do(t, "ip route replace default via "+gateway+" dev eth0 onlink")
		h.warned(t, finding("gateway-in-pod-cidr", gateway, node))
		h.serves(t, strictProbe, "200 OK")
	}
}

func TestLivenessFailsInAReplacedDirectory(t *testing.T) {
	t.Parallel()
	move := func(dir string) error { return os.Rename(dir, dir+".bak") }
	for mounted, replace := range map[string]func(string) error{"net.d": os.RemoveAll, "leases": os.RemoveAll, "bin": move} {
		t.Run(mounted, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA())
			dirs := h.path("volume") + " " + h.path(mounted)
			start := func() { h.startInMounts(t, "mkdir -p "+dirs+"; mount --bind "+dirs, h.pluginFlags(t)...) }
			start()
			h.serves(t, strictProbe, "200 OK")

			rig.Retry(t, "the agent has not refilled it", func() error { return replace(h.path("volume")) })
			h.serves(t, "/healthz", "503 ", h.path(mounted)+" was deleted or moved")

			h.stop(t)
			start()
			h.serves(t, strictProbe, "200 OK")
		})
	}
}
