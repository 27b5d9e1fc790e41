package segmentrules_test

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

func podIP(family, node, last int) string {
	return fmt.Sprintf([]string{"10.244.%d.%d", "fd44:%d::%d"}[family], node, last)
}

const primaryPort = 8472

// addPrimary gives both nodes a network like flannel's with one pod. Without a bridge, that pod is routed.
func (s *site) addPrimary(bridge string) (pods [2]*rig.Host) {
	for i, n := range s.nodes() {
		if bridge != "" {
			n.Bridge(bridge, podIP(ipv4, n.number, 1)+"/24", podIP(ipv6, n.number, 1)+"/64")
		}
		pods[i] = n.Pod("pod", bridge, podIP(ipv4, n.number, 2)+"/24", podIP(ipv6, n.number, 2)+"/64")

		n.IP(fmt.Sprintf("link add flannel.1 address %s up type vxlan id 1 dstport %d local %v remote %v",
			podMAC(100+n.number), primaryPort, n.peer.Underlay, n.other.peer.Underlay),
			fmt.Sprintf("address add 10.245.0.%d/24 dev flannel.1", n.number),
			fmt.Sprintf("address add fd45::%d/64 dev flannel.1", n.number),
			fmt.Sprintf("route add 10.244.%d.0/24 via 10.245.0.%[1]d", n.other.number),
			fmt.Sprintf("route add fd44:%d::/64 via fd45::%[1]d", n.other.number))
		n.nft(`table inet primary {
			chain services { type nat hook prerouting priority dstnat; }
			chain masquerading {
				type nat hook postrouting priority srcnat;
				oifname eth0 ip saddr 10.244.0.0/16 masquerade
				oifname eth0 ip6 saddr fd44::/16 masquerade
			}
		}`)
	}
	return pods
}

func (n *node) nft(commands string) string { return n.Exec(commands, "nft", "-f", "-") }

// addService makes the node lead an address and a port to others.
func (n *node) addService(addr string, port int, to string, toPort int) {
	target := netip.AddrPortFrom(netip.MustParseAddr(to), uint16(toPort))
	header := map[bool]string{true: "ip", false: "ip6"}[target.Addr().Is4()]
	n.nft(fmt.Sprintf("add rule inet primary services %s daddr %s udp dport %d dnat %[1]s to %[4]v",
		header, addr, port, target))
}

// encapsulate returns the payload of a VXLAN datagram.
func encapsulate(vni int, to []byte, etherType, packet []byte) []byte {
	header := binary.BigEndian.AppendUint32([]byte{8, 0, 0, 0}, uint32(vni)<<8)
	return slices.Concat(header, to, podMAC(77), etherType, packet)
}

// injection returns the payload of a datagram that carries some bytes to the blue pod of a node.
func injection(to *node, size int) []byte {
	etherType, packet := datagram(tenantIP(ipv4, 77), tenantIP(ipv4, to.number), 9000, make([]byte, size))
	return encapsulate(blue, podMAC(to.number), etherType, packet)
}

// injects returns the probe for a datagram that is meant to put a frame into the blue segment on a node.
func injects(from *rig.Host, to *node, addr string, port int) probe {
	return receives(to.pods[blue], 9000, func() { send(from, addr, port, injection(to, 1)) })
}

func TestOnlyNodesSendIntoASegment(t *testing.T) {
	for family, bridge := range []string{"cni0", "", "", "cni0"} {
		family %= 2
		t.Run(fmt.Sprintf("%s,bridge=%s", underlayIP(family, 0), bridge), func(t *testing.T) {
			t.Parallel()
			s := newSite(t, family)
			s.filterBridges(true)
			a, b, pod := s.a, s.b, s.addPrimary(bridge)[0]
			ofA, ofB, service := underlayIP(family, 1), underlayIP(family, 2), podIP(family, 96, 1)

			a.addService(service, 53, ofA, port)
			a.addService(service, 54, ofB, port)
			a.addService(service, port, ofA, port)
			b.addService(ofB, 30000, ofB, port)
			b.addService(ofB, 30001, ofA, port)
			b.nft("add rule inet primary masquerading meta l4proto udp ct original proto-dst 30001 masquerade")

			gateway := a.Link(map[string]string{"": "pod", "cni0": "cni0"}[bridge]).Attrs().HardwareAddr
			forges := func(source string, to *node, addr string, port int) probe {
				etherType, packet := datagram(source, addr, port, injection(to, 1))
				return receives(to.pods[blue], 9000, func() { sendFrame(pod, gateway, etherType, packet) })
			}

			etherType, inner := datagram(ofA, ofB, port, injection(b, 1))
			nested := encapsulate(1, podMAC(102), etherType, inner)
			s.closes(map[string]probe{
				"another host":                  injects(s.outside, a, ofA, port),
				"another host through the node": injects(s.outside, a, ofB, 30001),
				"to its node":                   injects(pod, a, ofA, port),
				"to its gateway":                injects(pod, a, podIP(family, 1, 1), port),
				"masqueraded":                   injects(pod, b, ofB, port),
				"through the primary overlay":   injects(pod, b, podIP(family, 2, 1), port),
				"a Service to its node":         injects(pod, a, service, 53),
				"a Service to another node":     injects(pod, b, service, 54),
				"another node's node port":      injects(pod, b, ofB, 30000),

				"forged, to its node":             forges(ofB, a, ofA, port),
				"forged, to its gateway":          forges(ofB, a, podIP(family, 1, 1), port),
				"forged, by a Service":            forges(ofB, a, service, 53),
				"forged, by a Service's own port": forges(ofB, a, service, port),

				"forged, in a packet of the primary tunnel": receives(b.pods[blue], 9000, func() {
					send(pod, ofB, primaryPort, nested)
				}),
			})
			require.NotZero(t, a.drops().ToTunnel)

			found := a.rules.Describe().Findings()
			require.Len(t, found, 1)
			require.Equal(t, codes.UnknownTunnelSource, found[0].Code)
			require.Equal(t, reconcile.Advisory, found[0].Level)
		})
	}
}

// Without conntrack, no hook before the receiver's input sees a whole datagram.
func TestFragmentsDoNotPassTheGuard(t *testing.T) {
	for family := range 2 {
		s := newSite(t, family)
		pod := s.a.Pod("pod", "", podIP(family, 1, 2)+[]string{"/24", "/64"}[family])
		pod.IP("link set eth0 mtu 1280")
		s.b.IP(fmt.Sprintf("route add %s via %s", podIP(family, 1, 2), underlayIP(family, 1)))

		// The second node takes the pod for a node, as it would if the first one masqueraded it.
		fragments := func(to *node) probe {
			return receives(to.pods[blue], 9000, func() { send(pod, to.peer.Underlay.String(), port, injection(to, 1300)) })
		}
		s.closes(map[string]probe{"to its node": fragments(s.a), "to another node": fragments(s.b)})

		asNode := overlay.Peer{Name: "pod", Underlay: netip.MustParseAddr(podIP(family, 1, 2))}
		s.b.rules.ChangePeers(overlay.Change{Added: []overlay.Peer{asNode}})
		s.b.settle()
		require.False(t, fragments(s.b)())
	}
}

func TestNodesMaySendFragments(t *testing.T) {
	for family := range 2 {
		s := newSite(t, family)
		s.addPrimary("") // Its NAT makes conntrack reassemble fragments.
		s.start()
		s.a.IP(fmt.Sprintf("route add %v dev eth0 mtu lock 1280", s.b.peer.Underlay))

		rig.Await(t, "a large datagram arrives", receives(s.b.pods[blue], 9000, func() {
			send(s.a.Host, s.b.peer.Underlay.String(), port, injection(s.b, 1300))
		}))
	}
}

func TestThePrimaryNetworkKeepsThePortNumber(t *testing.T) {
	s := newSite(t, ipv4)
	s.filterBridges(true)
	pods := s.addPrimary("cni0")
	s.b.addService(underlayIP(ipv4, 2), port, podIP(ipv4, 2, 2), port)
	s.start()

	for family := range 2 {
		rig.Await(t, "pod to pod", reaches(pods[0], pods[1], podIP(family, 2, 2), port, 1))

		// Masquerading keeps the source port, so the reply arrives at the node's guarded port.
		server := listen(s.outside, port)
		client := listen(pods[0], port)
		_, err := client.WriteToUDPAddrPort([]byte{0},
			netip.AddrPortFrom(netip.MustParseAddr(underlayIP(family, 9)), port))
		require.NoError(t, err)
		_, seenAs, err := server.ReadFromUDPAddrPort(make([]byte, 1))
		require.NoError(t, err)
		require.EqualValues(t, port, seenAs.Port())
		require.NoError(t, client.Close())

		rig.Await(t, "the reply", receives(pods[0], port, func() { _, _ = server.WriteToUDPAddrPort([]byte{0}, seenAs) }))
		require.NoError(t, server.Close())
	}

	// A host port with the number serves other hosts, but gets no frame of a tenant.
	rig.Await(t, "the host port", reaches(s.outside, pods[1], underlayIP(ipv4, 2), port, 1))
	s.works()
	require.False(t, receives(pods[1], port, s.works)())
}

func TestTCPKeepsThePortNumber(t *testing.T) {
	for family := range 2 {
		s := newSite(t, family)
		pod := s.addPrimary("")[0]
		s.start()

		var server net.Listener
		s.b.In(func() (err error) {
			server, err = net.Listen("tcp", fmt.Sprint(":", port))
			return err
		})
		defer server.Close()

		for _, client := range []*rig.Host{s.a.Host, pod, s.outside} {
			client.In(func() error {
				conn, err := net.DialTimeout("tcp", netip.AddrPortFrom(s.b.peer.Underlay, port).String(), rig.Patience)
				if err != nil {
					return err
				}
				return conn.Close()
			})
		}

		for n, want := range map[*node]int{s.a: 2, s.b: 3} {
			flows := n.Run("conntrack -L -p tcp -f " + []string{"ipv4", "ipv6"}[family])
			require.Equal(t, want, strings.Count(flows, fmt.Sprintf("dport=%d ", port)), flows)
		}
	}
}

func TestANodeUsesOnlyItsKnownAddresses(t *testing.T) {
	for family, bits := range []string{"/32", "/128"} {
		s := newSite(t, family)
		a, b := s.a, s.b
		public, unknown := underlayIP(family, 11), underlayIP(family, 21)
		a.Up("eth0", public+bits, unknown+bits)
		a.peer.Public = netip.MustParseAddr(public)
		sendsFrom := func(source string) probe {
			a.IP(fmt.Sprintf("route replace %v dev eth0 src %s", b.peer.Underlay, source))
			return injects(a.Host, b, b.peer.Underlay.String(), port)
		}

		s.closes(map[string]probe{"to the unknown address": injects(b.Host, a, unknown, port)})
		rig.Await(t, "to the public address", injects(b.Host, a, public, port))
		rig.Await(t, "from the public address", sendsFrom(public))

		// The receiver takes the unknown address for a node, so only the sender can drop its datagrams.
		asNode := overlay.Peer{Name: "unknown", Underlay: netip.MustParseAddr(unknown)}
		b.rules.ChangePeers(overlay.Change{Added: []overlay.Peer{asNode}})
		b.settle()
		require.False(t, sendsFrom(unknown)())
	}
}

// The sets have a fixed size, and a node can have two addresses.
func TestTheGuardHoldsTheNodesOfTheLargestCluster(t *testing.T) {
	s := newSite(t, ipv4)
	s.start()

	var peers []overlay.Peer
	for addr := netip.MustParseAddr("172.16.0.1"); len(peers) < 2*5000; addr = addr.Next() {
		peers = append(peers, overlay.Peer{Name: addr.String(), Underlay: addr})
	}
	s.a.rules.ChangePeers(overlay.Change{Added: peers})
	s.a.settle()

	require.Equal(t, len(peers), strings.Count(s.a.Run("nft list set ip cnikit_segments_"+network+" peers"), "172.16."))
	s.works()
}

func TestTheGuardFollowsTheNodes(t *testing.T) {
	s := newSite(t, ipv4)
	s.start()
	third := overlay.Peer{
		Name: "third", Underlay: netip.MustParseAddr(underlayIP(ipv4, 9)),
		Tunnel: overlay.Parameters{Port: 53, VNI: 1}, PodCIDRs: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/24")},
	}
	twin := overlay.Peer{Name: "twin", Underlay: netip.MustParseAddr("10.9.9.9"), Public: third.Underlay}
	sends := injects(s.outside, s.a, underlayIP(ipv4, 1), port)
	change := func(c overlay.Change) {
		s.a.rules.ChangePeers(c)
		s.a.settle()
	}

	before := s.a.Run("nft --stateless --terse list ruleset")
	change(overlay.Change{Added: []overlay.Peer{third, twin}})
	rig.Await(t, "a new node may send", sends)
	require.Equal(t, before, s.a.Run("nft --stateless --terse list ruleset"), "only the sets depend on the peers")

	change(overlay.Change{Removed: []overlay.Peer{third}})
	rig.Await(t, "a node with the same public address may send", sends)

	change(overlay.Change{Removed: []overlay.Peer{twin}})
	require.False(t, sends())
}

func TestNodesMayRouteAsymmetricallyOverVLANs(t *testing.T) {
	testenv.InGuest(t)
	s := newSite(t, ipv4)
	for _, n := range s.nodes() {
		n.IP("link add link eth0 name eth0.7 up type vlan id 7",
			fmt.Sprintf("address add 198.51.100.%d/24 dev eth0.7", n.number))
	}
	s.a.IP(fmt.Sprintf("route add %v via 198.51.100.2 src %v", s.b.peer.Underlay, s.a.peer.Underlay))
	s.start()

	rig.Await(t, "a frame arrives", injects(s.a.Host, s.b, s.b.peer.Underlay.String(), port))
}

func TestIPVSLeadsNoPodToThePort(t *testing.T) {
	testenv.InGuest(t)
	testenv.Tool(t, "ipvsadm")
	s := newSite(t, ipv4)
	pod := s.addPrimary("")[0]
	s.a.IP("address add 10.96.0.1/32 dev lo")
	s.a.Run("ipvsadm -A -u 10.96.0.1:53 -s rr; ipvsadm -a -u 10.96.0.1:53 -r 192.0.2.1:4799 -m; " +
		"ipvsadm -A -u 10.96.0.1:4799 -s rr; ipvsadm -a -u 10.96.0.1:4799 -r 192.0.2.2:4799 -m; " +
		"sysctl net/ipv4/vs/conntrack=1")

	s.closes(map[string]probe{
		"to its node":     injects(pod, s.a, "10.96.0.1", 53),
		"to another node": injects(pod, s.b, "10.96.0.1", port),
	})
}

func TestInGuests(t *testing.T) {
	for _, kernel := range guest.Kernels(t) {
		t.Run(kernel, func(t *testing.T) {
			guest.Test(t, "^Test(IPVS|NodesMayRoute)", guest.Options{Kernel: kernel, Host: true})

			modules := []string{"nf_tables", "nft_ct"}
			if kernel == "6.1" || kernel == "6.12" { // Their nf_tables needs it, but modules.dep does not list it.
				modules = append([]string{"crc32c_generic"}, modules...)
			}
			guest.Test(t, "^TestAKernelThatLacks", guest.Options{Kernel: kernel, Modules: modules})
		})
	}
}
