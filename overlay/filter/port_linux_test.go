package filter_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nat"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
)

const vpnPort = 51820

// withAuthenticatedTunnels runs a test with each way to describe such a tunnel on vpnPort.
func withAuthenticatedTunnels(t *testing.T, test func(*testing.T, *site)) {
	only, second := describe(60, vpnPort, 0), describe(60, 4789, 5000)
	only.description.Authenticated = true
	second.description.SecondPort = vpnPort
	for name, b := range map[string]stateless{"alone": only, "beside VXLAN": second} {
		t.Run(name, func(t *testing.T) { test(t, newSiteOf(t, b, filter.Config{})) })
	}
}

// requireTaken requires that the only obstacle is a user of the port, or with an empty name that there is none.
func (n *node) requireTaken(by string) {
	n.t.Helper()
	n.backend.ExpireObstacles()
	found, err := n.backend.Obstacles("pod", "")
	require.NoError(n.t, err)
	if by == "" {
		require.Empty(n.t, found)
		return
	}
	require.Len(n.t, found, 1)
	require.Equal(n.t, "port-taken", found[0].Finding.Code)
	require.Contains(n.t, found[0].Finding.Subject, by)
}

func TestPodsMayUseThePortOfAnAuthenticatedTunnel(t *testing.T) {
	t.Parallel()
	withAuthenticatedTunnels(t, podsMayUseThePort)
}

func podsMayUseThePort(t *testing.T, s *site) {
	x := []byte("x")
	sidecar := listen(t, s.a.pod, "", vpnPort)
	for _, addr := range []string{outside4, outside6} {
		server := listen(t, s.outside, addr, vpnPort)
		sender := mustExchange(t, sidecar, server)
		_, err := server.WriteToUDPAddrPort(x, sender)
		require.NoError(t, err)
		receives(t, sidecar, "the answer of "+addr)
	}

	sender := mustExchange(t, sidecar, listen(t, s.b.ns, "192.0.2.2", vpnPort))
	if sender.Port() == vpnPort { // a random port may be any
		sender = mustExchange(t, sidecar, listen(t, s.b.ns, "192.0.2.2", 0))
	}
	require.NotEqualValues(t, vpnPort, sender.Port(), "the pod would get the tunnel packets of the peer")

	if s.a.backend.Describe().Packets.VNI != 0 { // then other protocols may share its port
		x = frame(s.b, 5000, 9, "forged")
	}
	s.b.peer.Tunnel = overlay.Parameters{Port: 4789, VNI: 5000}
	s.setNodes(s.a, s.b)
	s.a.dropsAsOfPod("VXLAN to a node that still accepts it", func() { send(t, s.a.pod, "192.0.2.2", 4789, x) })
}

func TestARedirectionOfThePortIsAnObstacle(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	withAuthenticatedTunnels(t, aRedirectionIsAnObstacle)
}

func aRedirectionIsAnObstacle(t *testing.T, s *site) {
	a := s.a
	anywhere := []nat.Range{nat.RangeOf(netip.MustParsePrefix("0.0.0.0/0"))}
	only := func(cidr string) []nat.Range { return []nat.Range{nat.RangeOf(netip.MustParsePrefix(cidr))} }
	nodes, otherAddress := only("192.0.2.0/24"), only("192.0.2.77/32")
	for _, test := range []struct {
		mapping nat.PortMapping
		by      string
	}{
		{nat.PortMapping{Protocol: unix.IPPROTO_UDP, Port: vpnPort, From: anywhere, At: anywhere}, nat.PortsTable},
		{nat.PortMapping{Protocol: unix.IPPROTO_TCP, Port: vpnPort, From: anywhere, At: anywhere}, ""},
		{nat.PortMapping{Protocol: unix.IPPROTO_UDP, Port: vpnPort, From: nodes, At: anywhere}, nat.PortsTable},
		{nat.PortMapping{Protocol: unix.IPPROTO_UDP, Port: vpnPort, From: anywhere, At: otherAddress}, ""},
	} {
		test.mapping.To = 53
		target := nat.Target{Addr: netip.MustParseAddr(a.addr(0)), Ports: []nat.PortMapping{test.mapping}}
		require.NoError(t, a.ns.Do(func() error {
			ports, err := nat.OpenPortMap()
			if err != nil {
				return err
			}
			defer ports.Close()
			return ports.Add(nat.Owner{Network: "cnikit", ContainerID: "vpn", IfName: "eth0"}, target)
		}))
		a.requireTaken(test.by)
		a.ns.Run("nft delete table inet " + nat.PortsTable)
	}

	a.ns.Exec(`table ip kube-proxy {
		chain endpoint { meta l4proto udp dnat to 10.244.1.2:53; }
		chain service { numgen random mod 1 vmap { 0 : goto endpoint }; }
		map nodeports { type inet_proto . inet_service : verdict; elements = { udp . 30053 : goto service }; }
		chain pre { type nat hook prerouting priority -100; fib daddr type local meta l4proto . th dport vmap @nodeports; }
	}`, "nft", "-f", "-")
	a.requireTaken("")
	a.ns.Exec("add element ip kube-proxy nodeports { udp . 51820 : goto service }", "nft", "-f", "-")
	a.requireTaken("kube-proxy")
	a.ns.Run("nft delete table ip kube-proxy")

	a.ns.Run("iptables -t nat -A PREROUTING -p udp --dport 51820 -j DNAT --to-destination 10.244.1.2")
	a.requireTaken("PREROUTING")
}

// The second tunnel reaches the peers that the first one leaves to direct routes.
func TestTheSecondPortIsWatchedWithOnlyDirectPeers(t *testing.T) {
	t.Parallel()
	b := describe(60, 4789, 5000)
	b.description.SecondPort = vpnPort
	s := newSiteOf(t, b, filter.Config{})
	s.a.peer.Path, s.b.peer.Path = overlay.Direct, overlay.Direct
	s.setNodes(s.a, s.b)
	s.a.ns.Run("iptables -t nat -A PREROUTING -p udp --dport 4789 -j DNAT --to-destination 10.244.1.2")
	s.a.requireTaken("")
	s.a.ns.Run("iptables -t nat -A PREROUTING -p udp --dport 51820 -j DNAT --to-destination 10.244.1.2")
	s.a.requireTaken("PREROUTING")
}
