package filter_test

import (
	"fmt"
	"net"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// sealing passes for WireGuard, or for a node that sends with it and still accepts another tunnel.
type sealing struct {
	*vxlan.Backend
	authenticated bool
}

func (s sealing) Describe() overlay.Description {
	d := s.Backend.Describe()
	d.Encrypted, d.Authenticated = true, s.authenticated
	d.PodRanges = []netip.Prefix{
		netip.MustParsePrefix("10.244.0.0/16"), netip.MustParsePrefix("fd00::/24"),
		netip.MustParsePrefix("192.0.0.0/8"), // a mistake, because it has the nodes
	}
	return d
}

// These are node a's addresses, and those of a Service for its pod.
func nodeA() [2]string     { return [2]string{"192.0.2.1", "2001:db8::1"} }
func clusterIP() [2]string { return [2]string{"10.96.0.1", "fd96::1"} }

// newSealedSite returns a site whose node a has the host port 30080, and the Service. Both lead to port 80 of its pod.
// The host outside routes the Service to that node.
func newSealedSite(t *testing.T, c filter.Config, authenticated bool) *site {
	cnitest.Need(t, "nft_fib")
	s := newLooseSite(t, c, underlays()["IPv4"])
	for _, n := range []*node{s.a, s.b} {
		n.stop()
		tunnel, err := vxlan.New(vxlan.Config{NetNS: n.ns.Path()})
		require.NoError(t, err)
		t.Cleanup(func() { _ = tunnel.Close() })
		n.run(sealing{tunnel, authenticated}, c)
	}
	s.setNodes(s.a, s.b)

	for family, ip := range []string{"ip", "ip6"} {
		s.outside.IP(fmt.Sprintf("route add %s via %s", clusterIP()[family], nodeA()[family]))
		s.a.ns.Exec(fmt.Sprintf(`table %s proxy { chain pre { type nat hook prerouting priority -100
			udp dport 30080 dnat to %s; %[1]s daddr %[3]s udp dport 80 dnat to %[2]s
		}; }`, ip, net.JoinHostPort(s.a.addr(family), "80"), clusterIP()[family]), "nft", "-f", "-")
	}
	return s
}

// sendFrom sends a datagram with any source. The sender does not keep that address.
func sendFrom(t *testing.T, from *rig.Host, source, to string, port int) {
	t.Helper()
	from.Sysctl("net/ipv6/ip_nonlocal_bind", "1")
	if netip.MustParseAddr(source).Is4() { // IPv4 sends only from local addresses
		from.IP("route replace local " + source + " dev lo")
		defer from.IP("route del local " + source + " dev lo")
	}

	_, err := listen(t, from, source, 0).WriteToUDP([]byte("x"), &net.UDPAddr{IP: net.ParseIP(to), Port: port})
	require.NoError(t, err)
}

// resolveNodeA fills the neighbor table of the host outside, so that it sends no solicitation with a forged source.
func (s *site) resolveNodeA() {
	for _, addr := range nodeA() {
		mustExchange(s.t, listen(s.t, s.outside, "", 0), listen(s.t, s.a.ns, addr, 0))
	}
}

func TestAHostWithoutAKeyDoesNotPassForAPod(t *testing.T) {
	t.Parallel()
	s := newSealedSite(t, filter.Config{}, true)
	s.resolveNodeA()
	s.a.stop()
	late := s.a.plug("late")
	s.a.eventually("link", func() bool { return !strings.Contains(s.a.ns.Run("ip link"), "NO-CARRIER") })

	sources := [2][]string{{s.b.addr(0), "10.244.1.77", "10.244.99.2"}, {s.b.addr(1), "fd00:1::77", "fd00:99::2"}}
	for family, addresses := range sources {
		for name, from := range map[string]*rig.Host{"the uplink": s.outside, "an unknown link": late} {
			for _, source := range addresses {
				for to, port := range map[string]int{s.a.addr(family): 80, clusterIP()[family]: 80, nodeA()[family]: 30080} {
					s.a.dropsAsUnknown(fmt.Sprintf("%s to %s from %s", source, to, name), func() {
						sendFrom(t, from, source, to, port)
					})
				}
			}
		}
		s.a.dropsAsUnknown("a packet to the node", func() { sendFrom(t, s.outside, addresses[0], nodeA()[family], 53) })

		require.Equal(t, s.b.addr(family), source(t, s.b.pod, s.a.pod, s.a.addr(family)))
		require.Equal(t, s.a.addr(family), source(t, s.a.pod, s.a.ns, nodeA()[family]))
		require.Equal(t, s.a.tunnelAddress(family), source(t, s.a.ns, s.a.ns, s.a.tunnelAddress(family)))
		require.Equal(t, []string{outside4, outside6}[family], source(t, s.outside, s.a.pod, s.a.addr(family)))
	}
}

func TestUnmasqueradedPodsReachNodesAndTheirPorts(t *testing.T) {
	t.Parallel()
	var kept []netip.Prefix
	for _, prefix := range []string{"192.0.2.0/24", "2001:db8::/64", "10.0.0.0/8", "fd00::/8"} {
		kept = append(kept, netip.MustParsePrefix(prefix))
	}

	for name, c := range map[string]filter.Config{"all": {SkipMasquerade: true}, "some": {KeepSource: kept}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSealedSite(t, c, true)
			s.resolveNodeA()
			s.a.stop()
			s.a.ns.Exec("flush ruleset\n"+s.a.ruleset(), "nft", "-f", "-") // the rules read back

			for family, addr := range nodeA() {
				pod := s.b.addr(family)
				require.Equal(t, pod, source(t, s.b.pod, s.a.ns, addr))

				there := listen(t, s.a.pod, s.a.addr(family), 80)
				send(t, s.b.pod, addr, 30080, []byte("x"))
				receives(t, there, "a packet to the host port")
				send(t, s.outside, clusterIP()[family], 80, []byte("x"))
				receives(t, there, "a packet of a routed client to the Service")

				for _, to := range []string{s.a.addr(family), clusterIP()[family]} {
					s.a.dropsAsUnknown("a forged packet to "+to, func() { sendFrom(t, s.outside, pod, to, 80) })
				}
			}
		})
	}
}

// A peer that has yet to send with WireGuard may use direct routes.
func TestPodsBypassTheTunnelWhileTheNodeAcceptsAnother(t *testing.T) {
	t.Parallel()
	s := newSealedSite(t, filter.Config{}, false)
	s.a.peer.Path = overlay.Direct
	s.setNodes(s.a, s.b)

	require.Contains(t, s.b.ns.Run("ip route get "+s.a.addr(0)), "dev eth0")
	require.Equal(t, s.b.addr(0), source(t, s.b.pod, s.a.pod, s.a.addr(0)))
}
