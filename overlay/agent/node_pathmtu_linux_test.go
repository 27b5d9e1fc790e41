package agent_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

func TestCheckNamesTheSizeThatPasses(t *testing.T) {
	long(t)
	for _, k := range []struct {
		name, backend    string
		overIPv6, onlyV6 bool // underlay, pods
		mtu, passes      int
	}{
		{name: "VXLAN", backend: "vxlan", mtu: 1450, passes: 1386},
		{name: "VXLAN with IPv6 only", backend: "vxlan", overIPv6: true, onlyV6: true, mtu: 1430, passes: 1366},
		{name: "WireGuard", backend: "wireguard", onlyV6: true, mtu: 1440, passes: 1376},
		{name: "WireGuard over IPv6", backend: "wireguard", overIPv6: true, mtu: 1420, passes: 1344}, // padded to 16 bytes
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

			a := c.start(t, "-backend="+k.backend).hosts[0]
			a.awaitSocket(t)
			a.awaitNoFindings(t)
			a.check(t, exitOK).require(t, "ok", "path MTU", finding{Text: []string{fmt.Sprint(k.mtu)}})

			c.hosts[1].do(t, "nft add table netdev wire; add chain netdev wire in "+
				"{ type filter hook ingress device eth0 priority 0; }; add rule netdev wire in meta length > 1436 drop")
			value := fmt.Sprint("-mtu=", k.passes)
			narrow := finding{Code: codes.NarrowPath, Subject: "b", Text: []string{value}}
			a.check(t, exitFindings).require(t, "fail", "path MTU", narrow)

			for _, h := range c.hosts {
				h.restart(t, "-backend="+k.backend, value)
			}
			a.awaitSocket(t)
			a.check(t, exitOK).require(t, "ok", "path MTU", finding{Text: []string{fmt.Sprint(k.passes)}})
		})
	}
}

// The agent refuses an MTU below 1280, so that advice would stop the rollout.
func TestCheckAdvisesOnlyAnMTUThatTheAgentAccepts(t *testing.T) {
	long(t)
	c := newCluster(t, 2).start(t)
	a := c.hosts[0]
	a.awaitSocket(t)

	c.hosts[1].do(t, "nft add table netdev wire; add chain netdev wire in "+
		"{ type filter hook ingress device eth0 priority 0; }; add rule netdev wire in meta length > 1200 drop")
	found := a.check(t, exitFindings).of("fail", "path MTU")
	require.Len(t, found, 1)
	require.Equal(t, "raise the MTU of the network between the nodes by 300", found[0].Fix)
}
