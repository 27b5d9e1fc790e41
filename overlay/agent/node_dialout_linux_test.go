package agent_test

import (
	"testing"

	"github.com/cnikit/cnikit/internal/codes"
)

func TestANodeThatDialsOutNeedsNoOpenPort(t *testing.T) {
	long(t)
	c := newWireGuardCluster(t)
	b := c.hosts[1]
	c.nodes[1].Addresses, c.nodes[1].Private = nil, c.nodes[1].Addresses[:1]
	b.do(t, "iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT", "iptables -A INPUT -i eth0 -j DROP")
	c.publishKeys(t)
	c.start(t, "-backend=wireguard")

	b.awaitSocket(t)
	b.awaitNoFindings(t)
	b.check(t, exitOK).require(t, "ok", "firewall", finding{})

	closed := finding{Code: codes.FirewallDropsTunnel, Text: []string{"51820"}}
	b.do(t, "iptables -I INPUT -p udp -j DROP")
	b.check(t, exitFindings).require(t, "fail", "firewall", closed)
	b.do(t, "iptables -D INPUT 1")

	// A node of its own site dials it, and no keepalives hold the firewall open.
	c.nodes[0].Site, c.nodes[1].Site = "east", "east"
	c.nodes[0].Addresses, c.nodes[0].Private = nil, c.nodes[0].Addresses[:1]
	c.publish(t)
	b.check(t, exitFindings).require(t, "fail", "firewall", closed)
}
