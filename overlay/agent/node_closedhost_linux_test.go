package agent_test

import (
	"net"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

// denyByDefault gives a host a firewall like ufw's. It admits the tunnel, the port 8080, and 8082 with a rate limit.
func (h *host) denyByDefault(t *testing.T) {
	for tool, icmp := range map[string]string{"iptables": "icmp", "ip6tables": "ipv6-icmp"} {
		for _, rule := range []string{
			"-A INPUT -i lo -j ACCEPT", "-A INPUT -p " + icmp + " -j ACCEPT", "-A INPUT -p udp --dport 4789 -j ACCEPT",
			"-A INPUT -p tcp --dport 8080 -j ACCEPT", "-A INPUT -p tcp --dport 8082 -m limit --limit 9/s -j ACCEPT",
			"-P INPUT DROP", "-P FORWARD DROP",
		} {
			h.do(t, tool+" "+rule)
		}
	}
}

func TestAClosedHostThroughAnUpgradeAndARollback(t *testing.T) {
	long(t)
	last := lastRelease(t)
	c := newCluster(t, 2)
	h := c.hosts[0]
	h.flags = append(h.flags, "-accept-forward")
	h.denyByDefault(t)
	c.publish(t)
	require.NoError(t, os.Remove(h.path("bin")))
	h.takeOver(t, last, "conflist")
	c.start(t)

	outside := joinHost(t, c.underlay, "outside", "192.0.2.9/24")
	outside.do(t, "ip addr add 2001:db8::9/64 dev eth0 nodad")
	allowed, denied, limited := h.runPodAtPort(t, 8080), h.runPodAtPort(t, 8081), h.runPodAtPort(t, 8082)
	requireOpen := func(pods ...*pod) {
		t.Helper()
		for _, p := range pods {
			for _, node := range c.nodes[0].Addresses {
				require.NoError(t, outside.connectToPortOf(p, node), p.name)
			}
		}
	}
	requireOpen(allowed, denied, limited)
	before := h.do(t, "iptables -S", "ip6tables -S")

	advice := "ufw route allow proto tcp to 10.244.1.0/24 port 80`"
	undecided := finding{Code: codes.HostPortUndecided, Text: []string{advice}}
	requireNoLoss(t, c.pods[0], c.pods[1], func() {
		h.takeOver(t, thisRelease(t), "conflist")
		h.awaitBlocker(t, undecided)
		requireOpen(allowed, limited)
		for _, node := range c.nodes[0].Addresses {
			require.Error(t, dial(outside.ns, net.JoinHostPort(node, "8081"), 20*step))
		}

		r := h.check(t, exitFindings)
		r.require(t, "fail", "firewall", undecided)
		r.require(t, "note", "firewall", finding{Code: codes.FirewallOpened, Text: []string{"nftables mode", "IPVS"}})

		h.takeOver(t, last, "conflist")
		h.awaitOutput(t, "ip6tables -S", "DNAT", 0)
		h.awaitOutput(t, "iptables -S", "DNAT", 0)
		require.Equal(t, before, h.do(t, "iptables -S", "ip6tables -S"))

		h.takeOver(t, thisRelease(t), "conflist")
		h.awaitBlocker(t, undecided)
		h.do(t, "iptables -I FORWARD -p tcp --dport 80 -j ACCEPT", "ip6tables -I FORWARD -p tcp --dport 80 -j ACCEPT")
		h.awaitPage(t, strictProbe, "200 OK")
	})
	requireOpen(allowed, limited)
}
