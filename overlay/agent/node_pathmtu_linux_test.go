package agent_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheckNamesTheSizeThatPasses(t *testing.T) {
	long(t)
	for _, k := range []struct {
		name, backend    string
		overIPv6, onlyV6 bool // underlay, pods
		mtu, passes      int
	}{
		{"VXLAN", "vxlan", false, false, 1450, 1386},
		{"VXLAN with IPv6 only", "vxlan", true, true, 1430, 1366},
		{"WireGuard", "wireguard", false, true, 1440, 1376},
		{"WireGuard over IPv6", "wireguard", true, false, 1420, 1344}, // it pads packets to 16 bytes
	} {
		t.Run(k.name, func(t *testing.T) {
			t.Parallel()
			newNodes := func(t *testing.T) *cluster { return newCluster(t, 2) }
			if k.backend == "wireguard" {
				newNodes = newWireGuardCluster
			}
			c := newNodes(t)
			for i := range c.nodes {
				if k.overIPv6 {
					c.nodes[i].Addresses = c.nodes[i].Addresses[1:]
				}
				if k.onlyV6 {
					c.nodes[i].PodCIDRs = c.nodes[i].PodCIDRs[1:]
				}
			}
			if k.backend == "wireguard" {
				c.publishKeys(t)
			}

			a := c.up(t, "-backend="+k.backend).hosts[0]
			a.awaitSocket(t)
			a.unwarned(t)
			a.check(t, exitOK).has(t, "ok", "path MTU", finding("", "", fmt.Sprint(k.mtu)))

			c.hosts[1].do(t, "nft add table netdev wire; add chain netdev wire in "+
				"{ type filter hook ingress device eth0 priority 0; }; add rule netdev wire in meta length > 1436 drop")
			value := fmt.Sprint("-mtu=", k.passes)
			a.check(t, exitFindings).has(t, "fail", "path MTU", finding("narrow-path", "b", value))

			for _, h := range c.hosts {
				h.restart(t, "-backend="+k.backend, value)
			}
			a.awaitSocket(t)
			a.check(t, exitOK).has(t, "ok", "path MTU", finding("", "", fmt.Sprint(k.passes)))
		})
	}
}

// The agent refuses an MTU below 1280, so that advice would stop the rollout.
func TestCheckAdvisesOnlyAnMTUThatTheAgentAccepts(t *testing.T) {
	long(t)
	c := newCluster(t, 2).up(t)
	a := c.hosts[0]
	a.awaitSocket(t)

	c.hosts[1].do(t, "nft add table netdev wire; add chain netdev wire in "+
		"{ type filter hook ingress device eth0 priority 0; }; add rule netdev wire in meta length > 1200 drop")
	found := a.check(t, exitFindings).of("fail", "path MTU")
	require.Len(t, found, 1)
	require.Equal(t, "raise the MTU of the network between the nodes by 300", found[0].Fix)
}
