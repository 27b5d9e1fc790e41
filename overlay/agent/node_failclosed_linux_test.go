package agent_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWireGuardWarnsUntilItHasAllPodRanges(t *testing.T) {
	long(t)
	c := newWireGuardClusterWithoutRanges(t)
	a := c.hosts[0]
	a.do(t, "ip route add default via 192.0.2.2")
	c.publishKeys(t)
	c.up(t, "-backend=wireguard")

	missing := finding("wireguard-no-pod-range", "10.244.1.0/24", "podRanges")
	a.warned(t, missing)
	a.serves(t, strictProbe, "200 OK")
	a.check(t, exitOK).has(t, "note", "agent", missing)

	a.restart(t, "-backend=wireguard", "-wireguard-pod-ranges=10.244.0.0/16")
	a.warned(t, finding("wireguard-no-pod-range", "fd00:1::/64"))

	a.restart(t, "-backend=wireguard", "-wireguard-pod-ranges=10.244.0.0/16,fd00::/24")
	a.unwarned(t)

	a.publish(t, c.nodes[0])
	a.shows(t, "ip route", "10.244.2.0/24", 0)
	a.do(t, "iptables -A FORWARD -o eth0")
	sendDatagram(t, c.pods[0].ns, netip.AddrPortFrom(c.pods[1].ips[0], 9), []byte("secret"))
	c.pods[0].requireCutOff(t, c.pods[1].ips[0], "its node is deleted")
	require.Contains(t, a.do(t, "iptables -v -S FORWARD"), "-o eth0 -c 0 0")
}
