package agent_test

import (
	"testing"

	"github.com/cnikit/cnikit/internal/codes"
)

func TestThePortOfWireGuardIsWatchedInEachStep(t *testing.T) {
	long(t)
	c := newWireGuardCluster(t)
	c.publishKeys(t)
	c.start(t, "-also-receive=wireguard")
	a := c.hosts[0]

	a.do(t, "iptables -t nat -A PREROUTING -p udp --dport 51820 -j DNAT --to-destination 10.244.1.2")
	taken := finding{Code: codes.PortTaken, Text: []string{"PREROUTING", "51820"}}
	a.awaitFinding(t, taken)

	for _, flags := range [][]string{{"-backend=wireguard", "-also-receive=vxlan"}, {"-backend=wireguard"}} {
		a.restart(t, flags...)
		a.awaitFinding(t, taken)
	}
}

// A node cannot know whether WireGuard has failed on the others too, until they answer.
func TestAFailedInstallOfWireGuardDelaysVXLANUntilPeersAnswer(t *testing.T) {
	long(t)
	c := newCluster(t, 2)
	c.publish(t)
	for _, h := range c.hosts {
		h.flags = append(h.flags, "-wireguard-key-file", h.keyFile(), "-wireguard-userspace", h.path("missing"))
		h.start(t, "-backend=wireguard", podRangesFlag)
		h.awaitNotReady(t, finding{Code: codes.WireGuardUnavailable})
		h.stop(t)
	}

	a, b := c.hosts[0], c.hosts[1]
	a.start(t)
	skipped := finding{Code: codes.TunnelStepSkipped, Text: []string{"with -backend=wireguard", "wait"}}
	a.awaitFinding(t, skipped)

	b.start(t)
	a.awaitNoFinding(t, finding{Code: codes.TunnelStepSkipped})
	a.awaitPage(t, strictProbe, "200 OK")
}
