package filter_test

import (
	"fmt"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/filter"
)

// listenIP opens a socket for an IP protocol, in the family of an address.
func listenIP(t *testing.T, ns *rig.Host, like string, protocol int) (conn *net.IPConn) {
	t.Helper()
	network := "ip6"
	if net.ParseIP(like).To4() != nil {
		network = "ip4"
	}
	require.NoError(t, ns.Do(func() (err error) {
		conn, err = net.ListenIP(fmt.Sprint(network, ":", protocol), nil)
		return err
	}))
	t.Cleanup(func() { _ = conn.Close() })
	require.NoError(t, conn.SetDeadline(time.Now().Add(rig.Patience)))
	return conn
}

func sendIP(t *testing.T, from *rig.Host, to string, protocol int, data []byte) {
	t.Helper()
	_, err := listenIP(t, from, to, protocol).WriteToIP(data, &net.IPAddr{IP: net.ParseIP(to)})
	require.NoError(t, err)
}

func passesIP(t *testing.T, from, to *rig.Host, addr string, protocol int) {
	t.Helper()
	there := listenIP(t, to, addr, protocol)
	sendIP(t, from, addr, protocol, make([]byte, 40))
	_, _, err := there.ReadFromIP(make([]byte, 100))
	require.NoError(t, err, "protocol %d to %s", protocol, addr)
}

func TestOnlyNodesSendTheProtocolOfATunnel(t *testing.T) {
	testenv.Long(t)
	for _, test := range []struct {
		described, sent int
		config          filter.Config
	}{
		{described: 47, sent: 47},
		{described: 41, sent: 41},
		{described: 41, sent: 4},
		{described: 4, sent: 4, config: filter.Config{Tracking: filter.TrackNever, SkipMasquerade: true}},
	} {
		t.Run(fmt.Sprint(test.described, " ", test.sent), func(t *testing.T) {
			s := newSiteOf(t, describeProtocol(test.described), test.config)
			s.b.peer.Tunnel.Port = 53 // an advertisement cannot change the kind of the tunnel
			s.setNodes(s.a, s.b)
			require.NotContains(t, s.a.ruleset(), "udp")
			for _, data := range [][]byte{make([]byte, 40), make([]byte, 4000)} { // the second in fragments
				for _, to := range []string{"192.0.2.2", "2001:db8::2"} {
					before, err := s.b.backend.Drops()
					require.NoError(t, err)
					sendIP(t, s.outside, to, test.sent, data)
					s.b.eventually("drop of an unknown source", func() bool {
						d, err := s.b.backend.Drops()
						return err == nil && d.OfUnknownSources > before.OfUnknownSources
					})
				}
				for _, to := range []string{"192.0.2.1", "192.0.2.2", "2001:db8::2", "10.244.1.1", outside4} {
					s.a.dropsAsOfPod("a packet to "+to, func() { sendIP(t, s.a.pod, to, test.sent, data) })
				}
				s.b.dropsAsOfPod("a packet to the gateway", func() { sendIP(t, s.a.pod, "10.244.2.1", test.sent, data) })
			}
			passesIP(t, s.a.ns, s.b.ns, "192.0.2.2", test.sent)
			passesIP(t, s.a.pod, s.b.pod, s.b.addr(0), test.sent)
			passesIP(t, s.outside, s.b.ns, "192.0.2.2", 253)

			s.a.ns.Exec(`table ip service { chain pre {
				type nat hook prerouting priority dstnat; ip daddr { 10.96.0.1, 10.244.2.7 } dnat to 192.0.2.2
			}; }`, "nft", "-f", "-")
			for _, to := range []string{"10.96.0.1", "10.244.2.7"} {
				s.a.dropsAsOfPod("a translated packet", func() { sendIP(t, s.a.pod, to, test.sent, make([]byte, 40)) })
			}
		})
	}
}

func TestAnAuthenticatedProtocolIsOpenToHostsButNotToPods(t *testing.T) {
	const esp = 50
	backend := describeProtocol(esp)
	backend.description.Authenticated = true
	s := newSiteOf(t, backend, filter.Config{})
	s.a.dropsAsOfPod("a packet to a node", func() { sendIP(t, s.a.pod, "192.0.2.2", esp, make([]byte, 40)) })
	passesIP(t, s.outside, s.b.ns, "192.0.2.2", esp)
}

func TestAFirewallMustPassTheProtocolOfATunnel(t *testing.T) {
	for described, want := range map[int]string{4: "accept IP protocol 4 from", 41: "accept IP protocols 4 and 41 from"} {
		s := newSiteOf(t, describeProtocol(described), filter.Config{})
		s.b.ns.Exec("table inet host { chain in { type filter hook input priority 0; meta l4proto udp drop; }; }",
			"nft", "-f", "-")
		require.Empty(t, s.b.obstacles())
		s.b.ns.Exec("add rule inet host in meta l4proto 4 drop", "nft", "-f", "-")
		s.b.eventually("obstacle", func() bool { return len(s.b.obstacles()) == 1 })
		require.Contains(t, s.b.obstacles()[0], want)
	}
}
