package agent_test

import "testing"

func TestThePortOfWireGuardIsWatchedInEachStep(t *testing.T) {
	long(t)
	c := newWireGuardCluster(t)
	c.publishKeys(t)
	c.up(t, "-also-receive=wireguard")
	a := c.hosts[0]

	a.do(t, "iptables -t nat -A PREROUTING -p udp --dport 51820 -j DNAT --to-destination 10.244.1.2")
	taken := finding("port-taken", "", "PREROUTING", "51820")
	a.awaitWarning(t, taken, true)

	for _, flags := range [][]string{{"-backend=wireguard", "-also-receive=vxlan"}, {"-backend=wireguard"}} {
		a.restart(t, flags...)
		a.awaitWarning(t, taken, true)
	}
}

// A node cannot know whether WireGuard has failed on the others too, until they answer.
func TestAFailedInstallOfWireGuardDelaysVXLANUntilPeersAnswer(t *testing.T) {
	long(t)
	c := newCluster(t, 2)
	c.publish(t)
	for _, h := range c.hosts {
		h.flags = append(h.flags, "-wireguard-key-file", h.keyFile(), "-wireguard-userspace", h.path("missing"))
		h.start(t, "-backend=wireguard")
		h.awaitReason(t, finding("wireguard-unavailable", ""))
		h.stop(t)
	}

	a, b := c.hosts[0], c.hosts[1]
	a.start(t)
	a.awaitWarning(t, finding("tunnel-step-skipped", "", "was started with -backend=wireguard", "wait"), true)

	b.start(t)
	a.awaitWarning(t, finding("tunnel-step-skipped", ""), false)
	a.serves(t, strictProbe, "200 OK")
}
