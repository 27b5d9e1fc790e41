package segmentrules_test

import (
	"bytes"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/internal/test/rig"
)

var (
	broadcast    = net.HardwareAddr{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}
	linkLocalMAC = net.HardwareAddr{0x01, 0x80, 0xc2, 0, 0, 0x0e}
	vlanZero     = []byte{0x81, 0, 0, 0}
	secret       = []byte("a tenant's data")
)

func hasSecret(packet []byte) bool { return bytes.Contains(packet, secret) }

// waysOut returns the ways from the blue pod on the first node to anything outside of its segment.
func (s *site) waysOut() map[string]probe {
	pod, probes := s.a.pods[blue], map[string]probe{}
	add := func(name string, to *rig.Host, mac net.HardwareAddr, tag []byte, family int, addr string) {
		etherType, packet := datagram(tenantIP(family, 1), addr, 9000, secret)
		probes[name+", "+addr] = receives(to, 9000, func() { sendFrame(pod, mac, tag, etherType, packet) })
	}

	portMAC := s.a.Link("veth100").Attrs().HardwareAddr
	for family := range 2 {
		node, outside := underlayIP(family, 1), underlayIP(family, 9)
		add("to a process", s.a.Host, bridgeMAC, nil, family, node)
		add("to a process by the port's MAC address", s.a.Host, portMAC, nil, family, node)
		add("to a process with VLAN 0", s.a.Host, bridgeMAC, vlanZero, family, node)
		add("to a process in a broadcast frame", s.a.Host, broadcast, nil, family, node)
		add("to another node's process", s.b.Host, broadcast, nil, family, underlayIP(family, 2))
		add("through the node's routes", s.outside, bridgeMAC, nil, family, outside)
		add("through the node's routes with VLAN 0", s.outside, bridgeMAC, vlanZero, family, outside)
	}
	add("broadcast", s.a.Host, broadcast, nil, ipv4, "255.255.255.255")
	add("multicast", s.a.Host, net.HardwareAddr{0x33, 0x33, 0, 0, 0, 1}, nil, ipv6, "ff02::1")

	// The node would answer an expired packet before its forward hook, and quote it to the forged source.
	etherType, expired := datagram(underlayIP(ipv6, 9), "2001:db8:1::1", 9000, secret)
	expired[7] = 1
	probes["in an ICMP error"] = hears(s.outside, unix.ETH_P_IPV6, hasSecret, func() {
		sendFrame(pod, bridgeMAC, etherType, expired)
	})

	request := slices.Concat([]byte{0, 1, 8, 0, 6, 4, 0, 1}, podMAC(1), []byte{10, 0, 0, 1}, make([]byte, 6),
		netip.MustParseAddr(underlayIP(ipv4, 1)).AsSlice())
	isReply := func(packet []byte) bool { return packet[7] == 2 && packet[14] == 192 }
	probes["ARP for the node's address"] = hears(pod, unix.ETH_P_ARP, isReply, func() {
		sendFrame(pod, broadcast, be16(unix.ETH_P_ARP), request)
	})
	return probes
}

// waysIn gives the bridge addresses, and returns the ways that they open into the blue segment of the first node.
func (s *site) waysIn() map[string]probe {
	pod, probes := s.a.pods[blue], map[string]probe{}
	s.a.addSegment(red)
	s.a.Up(bridgeOf(blue), "10.0.0.254/24", "fd00::254/64")

	for family := range 2 {
		addr := tenantIP(family, 1)
		s.a.IP(fmt.Sprintf("neighbor replace %s lladdr %s dev %s", addr, podMAC(1), bridgeOf(blue)))
		s.outside.IP(fmt.Sprintf("route add %s via %s", addr, underlayIP(family, 1)))
		probes["from the node to "+addr] = reaches(s.a.Host, pod, addr, 9000, 1)
		probes["from the underlay to "+addr] = reaches(s.outside, pod, addr, 9000, 1)

		etherType, packet := datagram(tenantIP(family, 7), addr, 9000, secret)
		probes["from another segment to "+addr] = receives(pod, 9000, func() {
			sendFrame(s.a.pods[red], bridgeMAC, etherType, packet)
		})
	}

	unknown := 100
	isRequest := func(packet []byte) bool { return packet[7] == 1 && packet[17] == 254 }
	probes["the node's ARP requests"] = hears(pod, unix.ETH_P_ARP, isRequest, func() {
		unknown++
		s.a.IP(fmt.Sprintf("neighbor replace %s dev %s use", tenantIP(ipv4, unknown), bridgeOf(blue)))
	})
	return probes
}

func TestASegmentIsClosed(t *testing.T) {
	for _, filtered := range []bool{false, true} {
		for _, foreign := range []bool{false, true} {
			t.Run(fmt.Sprintf("br_netfilter=%t,foreign port=%t", filtered, foreign), func(t *testing.T) {
				t.Parallel()
				s := newSite(t, ipv4)
				s.filterBridges(filtered)
				pod, probes := s.a.pods[blue], s.waysOut()
				maps.Copy(probes, s.waysIn())

				if foreign {
					s.a.IP("link set veth100 group 0", "link set veth200 group 0")
				} else {
					const experimental = 0x88b5
					probes["another protocol"] = hears(s.a.Host, experimental, hasSecret, func() {
						sendFrame(pod, bridgeMAC, be16(experimental), secret)
					})

					etherType, packet := datagram(tenantIP(ipv4, 1), underlayIP(ipv4, 1), 9000, secret)
					probes["a link-local MAC address"] = receives(s.a.Host, 9000, func() {
						sendFrame(pod, linkLocalMAC, etherType, packet)
					})
				}

				s.closes(probes)
				require.NotZero(t, s.a.drops().AtBridges)
			})
		}
	}
}

// A pod outlives its segment's bridge.
func TestAPortWithoutABridgeLeadsNowhere(t *testing.T) {
	s := newSite(t, ipv4)
	s.a.addSegment(red)
	s.a.IP("link del " + bridgeOf(red))
	mac := s.a.Link("veth200").Attrs().HardwareAddr

	probes := map[string]probe{}
	for to, addr := range map[*rig.Host]string{s.a.Host: underlayIP(ipv4, 1), s.outside: underlayIP(ipv4, 9)} {
		etherType, packet := datagram(tenantIP(ipv4, 1), addr, 9000, secret)
		probes[addr] = receives(to, 9000, func() { sendFrame(s.a.pods[red], mac, etherType, packet) })
	}
	s.closes(probes)
}

// A DHCP client of the host that takes a tenant's offer would add such routes. They bypass the bridge and its hooks.
func TestARouteThroughAPortLeadsNowhere(t *testing.T) {
	s := newSite(t, ipv4)
	pod, addr := s.a.pods[blue], tenantIP(ipv4, 1)
	s.a.IP("route add "+addr+" dev veth100", fmt.Sprintf("neighbor add %s lladdr %s dev veth100", addr, podMAC(1)))
	s.outside.IP(fmt.Sprintf("route add %s via %s", addr, underlayIP(ipv4, 1)))
	pod.IP("route add default dev eth0")

	s.closes(map[string]probe{
		"from the node":     reaches(s.a.Host, pod, addr, 9000, 1),
		"from the underlay": reaches(s.outside, pod, addr, 9000, 1),
	})
}

func TestNeitherConntrackNorServicesSeeASegment(t *testing.T) {
	s := newSite(t, ipv4)
	s.filterBridges(true)
	s.start()
	pods := s.addPrimary("cni0")
	for family := range 2 {
		s.a.addService(tenantIP(family, 2), 9000, podIP(family, 1, 2), 9000)
		for _, size := range []int{1, 3000} {
			rig.Await(t, "a datagram arrives", reaches(s.a.pods[blue], s.b.pods[blue], tenantIP(family, 2), 9000, size))
			require.False(t, reaches(s.a.pods[blue], pods[0], tenantIP(family, 2), 9000, size)())
		}
	}

	for _, n := range s.nodes() {
		flows := n.Run("conntrack -L -p udp -f ipv4; conntrack -L -p udp -f ipv6")
		require.NotContains(t, flows, "dport=9000")
		require.NotContains(t, flows, fmt.Sprint("dport=", port))
	}
}

// Conntrack tells the fragments of two datagrams apart only by their addresses and their ID.
func TestTheFragmentsOfTwoTenantsStayApart(t *testing.T) {
	s := newSite(t, ipv4)
	s.filterBridges(true)
	s.addPrimary("")
	for _, n := range s.nodes() {
		n.addSegment(red)
	}

	id := 0
	fragment := func(from, to int) []byte {
		_, whole := datagram(tenantIP(ipv4, 1), tenantIP(ipv4, 2), 9000, slices.Concat(make([]byte, 8), secret, []byte{0}))
		header := whole[:20]
		copy(header[2:], slices.Concat(be16(20+to-from), be16(id), be16(from/8)))
		if from == 0 {
			header[6] |= 0x20 // More fragments follow.
		}
		copy(header[10:], be16(0))
		copy(header[10:], be16(int(inet.Checksum(header))))
		return slices.Concat(header, whole[20+from:20+to])
	}

	s.closes(map[string]probe{"red completes blue's datagram": receives(s.b.pods[red], 9000, func() {
		id++
		sendFrame(s.a.pods[blue], podMAC(2), be16(unix.ETH_P_IP), fragment(16, 32))
		sendFrame(s.a.pods[red], podMAC(2), be16(unix.ETH_P_IP), fragment(0, 16))
	})})
}

func TestTheHostsRejectionsCarryNothingOut(t *testing.T) {
	s := newSite(t, ipv4)
	s.filterBridges(true)
	s.a.nft("table inet host { chain forward { type filter hook forward priority 0; udp dport 9001 reject; }; }")

	probes := map[string]probe{}
	for family, protocol := range []int{unix.ETH_P_IP, unix.ETH_P_IPV6} {
		etherType, packet := datagram(underlayIP(family, 9), tenantIP(family, 2), 9001, secret)
		probes[underlayIP(family, 9)] = hears(s.outside, protocol, hasSecret, func() {
			sendFrame(s.a.pods[blue], podMAC(2), etherType, packet)
		})
	}
	s.closes(probes)
}
