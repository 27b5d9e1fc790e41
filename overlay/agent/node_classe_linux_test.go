package agent_test

import (
	"testing"

	"github.com/cnikit/cnikit/internal/codes"
)

// Clusters take their Pod CIDRs from 240.0.0.0/4 where the private ranges are used up.
func TestPodCIDRsInClassE(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2)
	c.nodes[0].PodCIDRs[0], c.nodes[1].PodCIDRs[0] = "240.0.0.0/24", "255.255.254.0/24"
	c.start(t, "-resync=50ms")
	c.requireMesh(t)

	// The agent finds the default gateway by a route lookup, which must not end at the first Pod CIDR.
	h := c.hosts[0]
	h.do(t, "ip route add default via 255.255.254.9 dev eth0 onlink")
	h.awaitFinding(t, finding{Code: codes.GatewayInPodCIDR})
}
