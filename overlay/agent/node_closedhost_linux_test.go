package agent_test

import (
	"fmt"
	"net"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

// denyByDefault gives a host a firewall like ufw's. It bans two clients, and admits the tunnel, the port 8080, and 8082
// with a rate limit.
func (h *host) denyByDefault(t *testing.T) {
	h.do(t, "iptables -A INPUT -s 192.0.2.66,198.51.100.66 -j DROP")
	for tool, icmp := range map[string]string{"iptables": "icmp", "ip6tables": "ipv6-icmp"} {
		for _, rule := range []string{
			"-A INPUT -i lo -j ACCEPT", "-A INPUT -p " + icmp + " -j ACCEPT", "-A INPUT -p udp --dport 4789 -j ACCEPT",
			"-A INPUT -p tcp --dport 8080 -j ACCEPT", "-A INPUT -p tcp --dport 8082 -m limit --limit 9/s -j ACCEPT",
			"-A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT", "-P INPUT DROP", "-P FORWARD DROP",
		} {
			h.do(t, tool+" "+rule)
		}
	}
}

// A client is a host outside the cluster that connects to the host ports of a node.
type client struct {
	*host
	node []string // the node's addresses
}

func (c *cluster) newClient(t *testing.T, number int) client {
	h := joinHost(t, c.underlay, fmt.Sprint("client", number), fmt.Sprintf("192.0.2.%d/24", number))
	h.do(t, fmt.Sprintf("ip addr add 2001:db8::%d/64 dev eth0 nodad", number))
	return client{h, c.nodes[0].Addresses}
}

func (c client) requireOpen(t *testing.T, p *pod) {
	t.Helper()
	for _, node := range c.node {
		require.NoError(t, c.connectToPortOf(p, node), p.name)
	}
}

func (c client) connectBriefly(node string, port int) error {
	return dial(c.ns, net.JoinHostPort(node, fmt.Sprint(port)), 20*step)
}

func TestAClosedHostThroughAnUpgradeAndARollback(t *testing.T) {
	long(t)
	last := lastRelease(t)
	c := newCluster(t, 2)
	h := c.hosts[0]
	h.denyByDefault(t)
	c.publish(t)
	require.NoError(t, os.Remove(h.path("bin")))
	h.takeOver(t, last, "conflist")
	c.start(t)

	outside, banned := c.newClient(t, 9), c.newClient(t, 66)
	allowed, limited := h.runPodAtPort(t, 8080), h.runPodAtPort(t, 8082)
	h.runPodAtPort(t, 8081)
	requireVerdicts := func() {
		t.Helper()
		outside.requireOpen(t, allowed)
		require.Error(t, banned.connectBriefly("192.0.2.1", 8080))
		for _, node := range outside.node {
			require.Error(t, outside.connectBriefly(node, 8081))
		}
	}
	requireVerdicts()

	// The last release does not keep its rules in one order.
	forwardRules := func() []string {
		return strings.Split(h.do(t, "iptables -S FORWARD", "ip6tables -S FORWARD"), "\n")
	}
	before := forwardRules()

	closed := finding{Code: codes.HostPortClosed, Text: []string{" 8081/tcp;", "iptables -I INPUT -p tcp --dport 8081"}}
	requireNoLoss(t, c.pods[0], c.pods[1], func() {
		h.takeOver(t, thisRelease(t), "conflist")
		outside.requireOpen(t, limited)
		requireVerdicts()
		h.awaitStatus(t, func(r report) bool { return closed.in(r.NoteFindings) })

		r := h.check(t, exitOK)
		r.require(t, "note", "firewall", closed)
		r.require(t, "note", "firewall", finding{Code: codes.LoadBalancerClosed, Text: []string{"Local", "-I FORWARD"}})

		h.takeOver(t, last, "conflist")
		h.awaitOutput(t, "ip6tables -S FORWARD", "CNIKIT", 0)
		h.awaitOutput(t, "iptables -S FORWARD", "CNIKIT", 0)
		require.ElementsMatch(t, before, forwardRules())
		requireVerdicts()

		h.takeOver(t, thisRelease(t), "conflist")
		outside.requireOpen(t, limited)
		h.awaitPage(t, strictProbe, "200 OK")
	})
	requireVerdicts()
}
