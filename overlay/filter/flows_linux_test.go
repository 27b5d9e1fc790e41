package filter_test

import (
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay/filter"
)

// flows returns the tracked flows of UDP from a port.
func (n *node) flows(port uint16) (found []conntrack.Flow) {
	n.t.Helper()
	require.NoError(n.t, n.ns.Do(func() error {
		return conntrack.Delete(nil, func(f conntrack.Flow) bool {
			if f.Orig.Src.Port() == port {
				found = append(found, f)
			}
			return false
		})
	}))
	return found
}

func (n *node) eventuallyFrom(want string, from, to *net.UDPConn) {
	n.t.Helper()
	n.eventually("datagram from "+want, func() bool {
		sender, _ := exchange(n.t, from, to, []byte("x"))
		return sender.Addr().String() == want
	})
}

func TestFlowsFollowMasquerading(t *testing.T) {
	t.Parallel()
	keep := []netip.Prefix{netip.MustParsePrefix("198.51.100.0/24")}
	s := newSite(t, filter.Config{SkipMasquerade: true})
	s.a.ns.Run("iptables -t nat -A POSTROUTING -m mark --mark 1 -j MASQUERADE; " +
		"ip6tables -t nat -A POSTROUTING -m mark --mark 1 -j MASQUERADE")
	pod := listen(t, s.a.pod, "", 123)
	servers := []*net.UDPConn{listen(t, s.outside, outside4, 123), listen(t, s.outside, outside6, 123)}
	for family, server := range servers {
		s.a.eventuallyFrom(s.a.addr(family), pod, server)
	}
	others := listen(t, s.a.pod, "", 124)
	for _, server := range []*net.UDPConn{
		listen(t, s.outside, beyond4, 0), listen(t, s.b.pod, s.b.addr(0), 0), listen(t, s.a.ns, "192.0.2.1", 0),
	} {
		s.a.eventuallyFrom(s.a.addr(0), others, server)
	}
	client, server := connect(t, s.a.pod, s.outside, outside4)

	s.a.stop()
	s.a.start(filter.Config{KeepSource: keep})
	s.setNodes(s.a, s.b)
	s.a.eventuallyFrom("192.0.2.1", pod, servers[0])
	s.a.eventuallyFrom("2001:db8::1", pod, servers[1])
	require.Len(t, s.a.flows(124), 3, "other flows stay")
	_, err := client.Write([]byte("x"))
	require.NoError(t, err)
	_, err = server.Read(make([]byte, 1))
	require.NoError(t, err, "a connection that works stays")
}

// connect returns the ends of a TCP connection.
func connect(t *testing.T, from, to *rig.Host, addr string) (client, server net.Conn) {
	t.Helper()
	var listener net.Listener
	require.NoError(t, to.Do(func() (err error) {
		listener, err = net.Listen("tcp", addr+":0")
		return err
	}))
	t.Cleanup(func() { _ = listener.Close() })
	require.NoError(t, from.Do(func() (err error) {
		client, err = net.DialTimeout("tcp", listener.Addr().String(), rig.Patience)
		return err
	}))
	server, err := listener.Accept()
	require.NoError(t, err)
	t.Cleanup(func() { _, _ = client.Close(), server.Close() })
	require.NoError(t, server.SetDeadline(time.Now().Add(rig.Patience)))
	return client, server
}

// The kernel itself ends a masqueraded flow only if its interface changes.
func TestFlowsToANewPeerLoseTheirMasquerading(t *testing.T) {
	testenv.Long(t)
	t.Parallel()
	s := newSite(t, filter.Config{})
	s.outside.IP("address add 10.244.9.2/32 dev lo")
	pod, server := listen(t, s.a.pod, "", 0), listen(t, s.outside, "10.244.9.2", 0)
	s.a.eventuallyFrom("192.0.2.1", pod, server)
	s.a.ns.IP("route add 10.244.9.2 via " + outside4)
	s.setNodes(s.a, s.b, &node{peer: newPeer(9)})
	s.a.eventuallyFrom(s.a.addr(0), pod, server)
}
