package agent_test

import (
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
)

func TestNodeAddressesOnTheLoopback(t *testing.T) {
	t.Parallel()
	for _, direct := range firstOrAll(t, []string{"always", "same-link"}) {
		t.Run(direct, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, 2)
			for i, h := range c.hosts {
				c.nodes[i].Addresses = []string{fmt.Sprint("198.51.100.", i+1)}
				h.do(t, fmt.Sprintf("ip addr add 198.51.100.%d/32 dev lo", i+1))
				h.do(t, fmt.Sprintf("ip route add 198.51.100.%d via 192.0.2.%[1]d mtu 1400", 2-i))
			}

			requireMTU(t, 1350, c.start(t, "-direct="+direct).pods...)
			if direct == "always" {
				c.hosts[0].awaitOnlyFindings(t, finding{Code: codes.NotDirect, Subject: "198.51.100.1", Text: []string{"loopback"}})
			} else {
				c.hosts[0].awaitNoFindings(t)
			}
		})
	}
}

func TestRunningNodesLeaveIPv4OneAfterTheOther(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 2)
	for _, h := range c.hosts {
		h.sysAdmin = true // the MTU of the running pods drops
	}

	for i, h := range c.start(t).hosts {
		c.nodes[i].Addresses = c.nodes[i].Addresses[1:]
		c.publish(t)
		h.awaitStatus(t, func(r report) bool {
			return strings.Contains(fmt.Sprint(r.Problems), fmt.Sprint("the last known value, 192.0.2.", i+1))
		})
		h.do(t, "ip -4 addr flush dev eth0")
		h.awaitStatus(t, func(r report) bool { return r.Ready && r.MTU == 1430 })
	}

	for _, h := range c.hosts {
		h.awaitStatus(t, isHealthy)
	}
	c.requireMesh(t)
}

// The replies to a node's address bypass the tunnel, so a strict filter on that node would drop them.
func TestTheNodeAddressReachesPodsUnderAStrictFilter(t *testing.T) {
	long(t)
	c := newCluster(t, 2)
	a := c.hosts[0]
	a.setRPFilter(t, "all", "0")
	a.setRPFilter(t, "eth0", "2")
	server := c.start(t).pods[1]
	listener := listen(t, server.ns, "tcp4", ":8080")
	defer listener.Close()

	seenSource := func() string {
		require.NoError(t, a.ns.Do(func() error {
			dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1)}, Timeout: patience}
			conn, err := dialer.Dial("tcp4", server.endpoint())
			if err != nil {
				return err
			}
			return conn.Close()
		}))
		conn, err := listener.Accept()
		require.NoError(t, err)
		defer conn.Close()
		return conn.RemoteAddr().(*net.TCPAddr).IP.String()
	}

	require.Equal(t, "192.0.2.1", seenSource(), "a connection that works keeps its source")
	a.setRPFilter(t, "eth0", "1")
	a.awaitOutput(t, "nft list ruleset", "rp_filter", 1)
	require.Equal(t, "10.244.1.0", seenSource())

	// A marked connection must reach kube-proxy's rule, even if ours comes first.
	a.do(t, "iptables -t mangle -A OUTPUT -p tcp -j MARK --set-mark 0x4000")
	a.do(t, "nft add table proxy; add chain proxy post { type nat hook postrouting priority 101; }; "+
		"add rule proxy post tcp dport 8080 snat to 10.244.1.1")
	require.Equal(t, "10.244.1.1", seenSource())
	a.awaitNoFindings(t)
	c.requireMesh(t)
}
