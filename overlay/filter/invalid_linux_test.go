package filter_test

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
)

// newProxiedSite returns a site whose host outside reaches all pods through node a, and whose nodes have kube-proxy's
// rule against invalid packets.
func newProxiedSite(t *testing.T, c filter.Config) *guardedSite {
	s := newGuardedSite(t, c)
	s.outside.IP("route replace 10.244.2.0/24 via 192.0.2.1", "route replace fd00:2::/64 via 2001:db8::1")

	// A redirect would let the client bypass node a on a direct path.
	s.outside.Sysctl("net/ipv4/conf/all/accept_redirects", "0")
	s.outside.Sysctl("net/ipv4/conf/eth0/accept_redirects", "0")
	s.outside.Sysctl("net/ipv6/conf/eth0/accept_redirects", "0")

	for _, n := range []*node{s.a, s.b} {
		n.ns.Sysctl("net/ipv4/conf/all/rp_filter", "2")
		n.both("", "-A FORWARD -m conntrack --ctstate INVALID -j DROP")
	}
	return s
}

// upload sends a stream from the host outside to the pod of node b, and returns the source that the pod sees.
func (s *guardedSite) upload(family int) string {
	s.t.Helper()
	var server net.Listener
	s.b.pod.In(func() (err error) {
		server, err = net.Listen("tcp", net.JoinHostPort(s.b.addr(family), "0"))
		return err
	})
	defer server.Close()
	deadline := time.Now().Add(rig.Patience)
	require.NoError(s.t, server.(*net.TCPListener).SetDeadline(deadline))

	var client net.Conn
	s.outside.In(func() (err error) {
		client, err = net.DialTimeout("tcp", server.Addr().String(), rig.Patience)
		return err
	})
	defer client.Close()
	_, err := client.Write([]byte("upload"))
	require.NoError(s.t, err)
	require.NoError(s.t, client.(*net.TCPConn).CloseWrite())

	accepted, err := server.Accept()
	require.NoError(s.t, err)
	defer accepted.Close()
	require.NoError(s.t, accepted.SetDeadline(deadline))
	received, err := io.ReadAll(accepted)
	require.NoError(s.t, err)
	require.Equal(s.t, "upload", string(received))
	return accepted.RemoteAddr().(*net.TCPAddr).IP.String()
}

// These are combinations of TCP flags that conntrack calls invalid without a connection.
const finACK, synACK = 0x11, 0x12

// stray sends a TCP segment that belongs to no connection.
func stray(from *rig.Host, to string, port int, flags byte) {
	segment := binary.BigEndian.AppendUint16(nil, 20000)
	segment = binary.BigEndian.AppendUint16(segment, uint16(port))
	segment = append(segment, 0, 0, 0, 1, 0, 0, 0, 1, 5<<4, flags, 1, 0, 0, 0, 0, 0)

	from.In(func() error {
		conn, err := net.Dial("ip:6", to)
		if err != nil {
			return err
		}
		defer conn.Close()
		_, err = conn.Write(segment)
		return err
	})
}

func TestARoutedClientsStreamPassesKubeProxy(t *testing.T) {
	t.Parallel()
	direct := func(s *guardedSite) {
		s.a.peer.Path, s.b.peer.Path = overlay.Direct, overlay.Direct
		s.setNodes(s.a, s.b)
	}
	var others, overIPv4 allowedClients
	others.set(beyond4, beyond6)
	overIPv4.set(outside4, beyond6) // only IPv4 takes the direct path

	for name, test := range map[string]struct {
		config  filter.Config
		arrange func(*guardedSite)
	}{
		"tunnel":                       {},
		"client that keeps its source": {config: filter.Config{TranslateSources: true, Clients: others.of}},
		"direct path":                  {arrange: direct},
		"direct path with translation": {
			config: filter.Config{TranslateSources: true, Clients: overIPv4.of}, arrange: direct,
		},
		"Pod CIDRs of another length": {arrange: func(s *guardedSite) {
			for i, cidr := range s.b.peer.PodCIDRs {
				s.b.peer.PodCIDRs[i], _ = cidr.Addr().Prefix(cidr.Bits() + 1)
			}
			s.setNodes(s.a, s.b)
		}},
		"closed host with a route rule": {arrange: func(s *guardedSite) {
			s.a.both("", essentials+"-P INPUT DROP; -P FORWARD DROP; -A FORWARD -s OUTSIDE -j ACCEPT")
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newProxiedSite(t, test.config)
			if test.arrange != nil {
				test.arrange(s)
			}
			require.Equal(t, outside4, s.upload(0))
			require.Equal(t, outside6, s.upload(1))
		})
	}
}

// awaitOnly repeats the packets of send until a host has recorded the wanted ones, and fails if it has any other.
func awaitOnly(t *testing.T, h *rig.Host, send func(), want ...string) {
	t.Helper()
	rig.Await(t, fmt.Sprint(want), func() bool {
		send()
		got := seen(h)
		require.Subset(t, want, got)
		return len(got) == len(want)
	})
}

func TestOtherInvalidPacketsStayInvalid(t *testing.T) {
	t.Parallel()
	var translated allowedClients
	translated.set(private4, private6)
	s := newProxiedSite(t, filter.Config{TranslateSources: true, Clients: translated.of})
	s.a.eventually("translation", func() bool { return seenAs(t, s.private, private6, s.b) == s.a.tunnelAddress(1) })

	untracked := strings.NewReplacer("hook input priority 1000", "hook forward priority -1; ct state != untracked return")
	s.a.ns.Exec(untracked.Replace(recorder), "nft", "-f", "-")

	for family, client := range []string{outside4, outside6} {
		awaitOnly(t, s.a.ns, func() {
			stray(s.outside, s.b.addr(family), 1, synACK)
			stray(s.outside, s.a.addr(family), 2, finACK)
			stray(s.outside, []string{private4, private6}[family], 3, finACK)
			stray(s.a.pod, s.b.addr(family), 4, finACK)
			stray(s.private, s.b.addr(family), 5, finACK)
			stray(s.outside, s.b.addr(family), 6, finACK)
		}, client+" . tcp . 6")
	}
	require.NotContains(t, strings.Join(seen(s.b.pod), " "), "tcp", "the pod's own node drops the stray segment")
}

// Port 9 has a route rule, so its packet shows that the earlier ones have been dropped.
func TestUntrackedSegmentsOpenNoClosedHost(t *testing.T) {
	t.Parallel()
	for name, states := range map[string]string{
		"like ufw":                  "RELATED,ESTABLISHED",
		"accepts untracked packets": "RELATED,ESTABLISHED,UNTRACKED",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newProxiedSite(t, filter.Config{})
			s.a.both("", essentials+"-P INPUT DROP; -P FORWARD DROP; -A FORWARD -p tcp --dport 9 -j ACCEPT; "+
				"-A FORWARD -m conntrack --ctstate "+states+" -j ACCEPT")
			if !strings.Contains(states, "UNTRACKED") {
				s.b.both("", "-F FORWARD") // node a must drop everything by itself
			}
			s.a.eventually("our rules in FORWARD", func() bool { return s.a.ownRules() > 0 })

			for family, client := range []string{outside4, outside6} {
				awaitOnly(t, s.b.pod, func() {
					stray(s.outside, s.b.addr(family), 1, finACK)
					stray(s.outside, s.b.addr(family), 2, synACK)
					s.knock(s.outside, client, s.b.addr(family), unix.SOCK_STREAM, 3, true)
					s.knock(s.outside, client, s.b.addr(family), unix.SOCK_DGRAM, 4, true)
					s.knock(s.outside, client, s.b.addr(family), unix.SOCK_STREAM, 9, true)
				}, client+" . tcp . 9")
			}
		})
	}
}
