package agent_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPodRangesKeepPacketsForADeletedNodeOffTheUnderlayWithVXLAN(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2)
	a := c.hosts[0]
	a.do(t, "ip route add default via 192.0.2.2")
	c.start(t, "-hold-deletes=200ms", "-wireguard-pod-ranges=10.244.0.0/16,fd00::/24")
	a.awaitNoFindings(t)

	a.publish(t, c.nodes[0])
	a.awaitOutput(t, "ip route", "10.244.2.0/24", 0)
	a.do(t, "iptables -A FORWARD -o eth0")
	sendDatagram(t, c.pods[0].ns, netip.AddrPortFrom(c.pods[1].ips[0], 9), []byte("secret"))
	c.pods[0].requireCutOff(t, c.pods[1].ips[0], "its node is deleted")
	require.Contains(t, a.do(t, "iptables -v -S FORWARD"), "-o eth0 -c 0 0")
}
