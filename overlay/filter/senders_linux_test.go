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
)

// dropsAsUnknown waits until the node has counted one more packet of an unknown sender.
func (n *node) dropsAsUnknown(what string, send func()) {
	n.t.Helper()
	before := n.drops().OfUnknownSources
	send()
	n.eventually("drop of "+what, func() bool { return n.drops().OfUnknownSources > before })
}

// addContainer returns a namespace on a bridge of the node, whose packets the host masquerades as Docker does.
func (n *node) addContainer() *rig.Host {
	container := n.plug("container", "link add docker0 up address 02:00:00:00:00:07 type bridge",
		"address add 172.17.0.1/16 dev docker0", "address add fd17::1/64 dev docker0 nodad",
		"link set container master docker0")
	container.IP("address add 172.17.0.2/16 dev eth0", "address add fd17::2/64 dev eth0 nodad")
	n.addHostNAT(100, "ip saddr 172.17.0.0/16 masquerade; ip6 saddr fd17::/64 masquerade")

	n.eventually("bridge", func() bool {
		return strings.Contains(strings.Join(n.uplinks(), " "), "docker0") &&
			!strings.Contains(n.ns.Run("ip link"), "NO-CARRIER")
	})
	n.settled()
	return container
}

func TestContainersOfAHostDoNotReachTheTunnel(t *testing.T) {
	cnitest.Need(t, "nft_fib")
	t.Parallel()
	unlisted := map[string]string{"IPv4": "192.0.2.22", "IPv6": "2001:db8::22"}
	nested := map[string]string{"IPv4": outside4, "IPv6": outside6}

	for family, addrs := range underlays() {
		t.Run(family, func(t *testing.T) {
			t.Parallel()
			s := newLooseSite(t, filter.Config{}, addrs)
			s.b.ns.IP("address add " + unlisted[family] + " dev eth0 nodad")
			container := s.a.addContainer()

			other := listen(t, s.outside, nested[family], 4789)
			send(t, container, nested[family], 4789, frame(s.b, 5000, 9, "x"))
			receives(t, other, "a packet for another cluster")
			mustExchange(t, listen(t, container, "", 0), listen(t, s.b.ns, addrs[1], 53))

			s.a.dropsAsUnknown("a packet to another node", func() { s.forge(container, s.b, addrs[1]) })
			s.a.dropsAsUnknown("a packet to its host", func() { s.forge(container, s.a, addrs[0]) })
			s.b.dropsAsUnknown("a packet to an unlisted address", func() { s.forge(container, s.b, unlisted[family]) })

			s.a.dropsAsUnknown("a node's address, to another node", func() { sendAs(addrs[2], container, s.b, addrs[1]) })
			s.a.dropsAsUnknown("a node's address, to its host", func() { sendAs(addrs[2], container, s.a, addrs[0]) })

			s.a.ns.IP("route add " + addrs[2] + " dev docker0") // now it is a node in a VM
			receives(t, sendAs(addrs[2], container, s.a, addrs[0]), "a packet of a node on the bridge, to its host")
			receives(t, sendAs(addrs[2], container, s.b, addrs[1]), "a packet of a node on the bridge, to another node")
		})
	}
}

// The node has only WireGuard, and its peer has yet to take the last step of the change.
func TestContainersDoNotReachANodeThatStillAcceptsVXLAN(t *testing.T) {
	t.Parallel()
	b := describe(60, vpnPort, 0)
	b.description.Authenticated = true
	s := newSiteOf(t, b, filter.Config{})
	s.b.peer.Tunnel = overlay.Parameters{Port: 4789, VNI: 5000}
	s.setNodes(s.a, s.b)
	container := s.a.addContainer()

	mustExchange(t, listen(t, container, "", 0), listen(t, s.b.ns, "192.0.2.2", vpnPort))
	s.a.dropsAsUnknown("VXLAN", func() { s.forge(container, s.b, "192.0.2.2") })
}

func TestANodeReceivesAtEachAddressThatNodesSendTo(t *testing.T) {
	t.Parallel()
	s, second := newSite(t, filter.Config{}), netip.MustParseAddr("192.0.2.22")
	s.b.ns.IP("address add 192.0.2.22/24 dev eth0")

	for name, change := range map[string]func(*overlay.Peer){
		"in its site": func(p *overlay.Peer) { p.SiteAddress = second },
		"behind NAT":  func(p *overlay.Peer) { p.Private, p.Public = true, second },
	} {
		s.b.peer = newPeer(2)
		change(&s.b.peer)
		s.setNodes(s.a, s.b)
		require.True(t, s.passes(s.a.ns, s.b, "192.0.2.22"), name)
		require.True(t, s.passes(s.a.ns, s.b, "192.0.2.2"), name)
	}
}

// sendToPort sends a packet of the tunnel to any port.
func sendToPort(from *rig.Host, to *node, at string, port int) {
	send(to.t, from, at, port, frame(to, 5000, 9, "x"))
}

// The pod's packets arrive with the address of its node.
func TestANodePortDoesNotLeadIntoTheTunnel(t *testing.T) {
	t.Parallel()
	for family, addrs := range underlays() {
		t.Run(family, func(t *testing.T) {
			t.Parallel()
			s := newLooseSite(t, filter.Config{}, addrs)
			ip := map[string]string{"IPv4": "ip", "IPv6": "ip6"}[family]
			pod := map[string]string{"IPv4": s.b.addr(0), "IPv6": s.b.addr(1)}[family]
			backend := func(addr string) string { return net.JoinHostPort(addr, "4789") }
			s.b.ns.Exec(fmt.Sprintf(`table %s proxy { chain pre { type nat hook prerouting priority -100
				udp dport 30001 dnat to %s; udp dport 30002 dnat to %s; udp dport 30003 dnat to %s
			}; }`, ip, backend(addrs[1]), backend(addrs[2]), backend(pod)), "nft", "-f", "-")

			s.b.dropsAsUnknown("a packet for the node itself", func() { sendToPort(s.a.pod, s.b, addrs[1], 30001) })
			s.b.dropsAsUnknown("a packet for another node", func() { sendToPort(s.a.pod, s.b, addrs[1], 30002) })

			there := listen(t, s.b.pod, pod, 4789)
			sendToPort(s.a.pod, s.b, addrs[1], 30003)
			receives(t, there, "a packet for a pod")
		})
	}
}

func TestTheRulesDoNotTurnConnectionTrackingOn(t *testing.T) {
	t.Parallel()
	s := newSite(t, filter.Config{SkipMasquerade: true})
	s.sources()
	require.Equal(t, "0", strings.TrimSpace(s.b.ns.Run("cat /proc/sys/net/netfilter/nf_conntrack_count")))

	// Another program masquerades, and has a Service.
	s.a.addHostNAT(100, "oifname eth0 ip saddr 10.244.1.0/24 masquerade")
	s.b.ns.Exec(`table ip proxy { chain pre { type nat hook prerouting priority -100
		udp dport 30001 dnat to 192.0.2.2:4789
	}; }`, "nft", "-f", "-")
	s.b.eventually("drop", func() bool {
		sendToPort(s.a.pod, s.b, "192.0.2.2", 30001)
		return s.b.drops().OfUnknownSources > 0
	})
}
