package segments

import (
	"fmt"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

var blueAndRed = declared{"blue": {VNI: 100}, "red": {VNI: 200}}

func TestTenantsWithEqualAddressesStayApart(t *testing.T) {
	for prefix, mtu := range map[string]int{"192.0.2.": 1450, "2001:db8::": 1430} {
		t.Run(prefix, func(t *testing.T) {
			t.Parallel()
			s := newSite(t, 2, prefix)
			s.start(blueAndRed)
			a, b := s.nodes[0], s.nodes[1]

			bridge, err := a.set.Bridge(t.Context(), "blue")
			require.NoError(t, err)
			require.Equal(t, mtu, a.link(bridge).MTU)

			blue1, blue2, red1, red2 := a.pod("blue", 1), b.pod("blue", 2), a.pod("red", 1), b.pod("red", 2)
			for _, pod := range []*rig.Host{blue1, red1} {
				pod.Reach(podIPv4(2), podIPv6(2))
			}
			blue1.Broadcast(blue2, "10.0.0.255")
			size, err := blue1.LargestPacket(t.Context(), podIPv4(2), mtu)
			require.NoError(t, err)
			assert.Equal(t, mtu, size)

			atBlue2, atRed1, atRed2 := sniff(blue2), sniff(red1), sniff(red2)
			announce(blue1, podMAC(1), "for blue")
			rig.Await(t, "the frame arrives", func() bool { return hasText(atBlue2(), "for blue") })
			assert.False(t, hasText(append(atRed1(), atRed2()...), "for blue"))
		})
	}
}

func TestADHCPClientGetsALeaseFromAnotherNode(t *testing.T) {
	t.Parallel()
	nodes := startSite(t, 2, blueAndRed)
	client, server := nodes[0].pod("blue", 1), nodes[1].pod("blue", 2)
	client.IP("addr flush dev eth0")

	dnsmasq := server.Command(t.Context(), testenv.Tool(t, "dnsmasq"), "--no-daemon", "--conf-file=/dev/null",
		"--port=0", "--no-ping", "--leasefile-ro", "--dhcp-range=10.0.0.100,10.0.0.100,1h")
	dnsmasq.Stderr = t.Output()
	require.NoError(t, dnsmasq.Start())
	t.Cleanup(func() { _ = dnsmasq.Wait() })

	// The client asks once a second until the server runs, and fails after a minute.
	out := client.Run("busybox udhcpc -i eth0 -f -q -n -t 60 -T 1 -s /bin/true")
	assert.Contains(t, out, "lease of 10.0.0.100 obtained")
}

func TestAMovedMACIsReachableOnceItAnnouncesItself(t *testing.T) {
	t.Parallel()
	nodes := startSite(t, 3, blueAndRed)
	client := nodes[0].pod("blue", 1)
	nodes[1].pod("blue", 2)
	client.Reach(podIPv4(2))

	for i, to := range []*node{nodes[2], nodes[0]} {
		nodes[i+1].IP("link del " + portOf("blue", 2))
		moved := to.pod("blue", 2)
		moved.Sysctl("net/ipv6/conf/eth0/disable_ipv6", "1")

		arrived := sniff(client)
		rig.Await(t, "the announcement arrives", func() bool {
			announce(moved, podMAC(2), "moved")
			return hasText(arrived(), "moved")
		})
		_, err := client.Ping(t.Context(), cnitest.Ping{To: podIPv4(2), Timeout: rig.Patience})
		require.NoError(t, err, "the first packet must arrive")
	}
}

func TestANodeThatLeavesASegmentIsForgotten(t *testing.T) {
	t.Parallel()
	nodes := startSite(t, 3, blueAndRed)
	a := nodes[0]
	for name := range blueAndRed {
		client := a.pod(name, 1)
		nodes[1].pod(name, 2).Sysctl("net/ipv6/conf/eth0/disable_ipv6", "1")
		nodes[2].pod(name, 3).Sysctl("net/ipv6/conf/eth0/disable_ipv6", "1")
		client.Reach(podIPv4(2), podIPv4(3))
		require.Equal(t, []string{"192.0.2.2", "192.0.2.3"}, a.learned(name))
	}

	nodes[2].replace(declared{"blue": {VNI: 100, Nodes: []string{"a", "b"}}, "red": {VNI: 200}})
	a.replace(declared{"blue": {VNI: 100, Nodes: []string{"a", "b"}}, "red": {VNI: 200}})
	assert.Zero(t, nodes[2].bridge("blue").Index)
	assert.Equal(t, []string{"192.0.2.2"}, a.floods("blue"))
	assert.Equal(t, []string{"192.0.2.2"}, a.learned("blue"))
	assert.Len(t, a.floods("red"), 2)

	nodes[2].IP("link set eth0 down")
	a.change(overlay.Change{Removed: []overlay.Peer{nodes[2].self}})
	a.await("the node is gone", func() bool { return len(a.floods("red")) == 1 && len(a.learned("red")) == 1 })
}

// The node has no rules, so this shows that the links themselves are silent, also on a node that forwards IPv6.
func TestTheNodeSendsAndAnswersNothing(t *testing.T) {
	t.Parallel()
	s := newSite(t, 2, "192.0.2.")
	a, b := s.nodes[0], s.nodes[1]
	a.bare = true
	a.Forward()
	b.start()
	b.replace(blueAndRed)
	listener := b.pod("blue", 2)
	listener.Sysctl("net/ipv6/conf/eth0/disable_ipv6", "1")
	listener.IP("route add default dev eth0")
	received := sniff(listener)

	a.start()
	a.replace(blueAndRed)
	a.IP("link set " + names.Bridge("blue") + " down")
	a.settle()
	assert.False(t, answers(listener, a.self.Underlay))
	time.Sleep(1100 * time.Millisecond) // IPv6 delays its first reports by up to a second.

	assert.Empty(t, received())
	assert.NotContains(t, a.IP(fmt.Sprint("addr show group ", names.Group())), "inet6")
	require.NotEmpty(t, a.learned("blue"), "the frames of the listener must have arrived")
}

func TestATenantWithTheNodesMACsHarmsNobody(t *testing.T) {
	t.Parallel()
	nodes := startSite(t, 2, blueAndRed)
	a, b := nodes[0], nodes[1]
	blue1, red1, forger := a.pod("blue", 1), a.pod("red", 1), a.pod("blue", 3)
	b.pod("blue", 2)
	b.pod("red", 2)

	var macs []net.HardwareAddr
	for _, link := range []string{names.Bridge("blue"), deviceOf("blue"), names.Bridge("red"), "eth0"} {
		macs = append(macs, a.Link(link).Attrs().HardwareAddr, b.Link(link).Attrs().HardwareAddr)
	}
	macs = append(macs, a.Link(portOf("blue", 1)).Attrs().HardwareAddr, a.Link(portOf("red", 1)).Attrs().HardwareAddr)
	blue1.Reach(podIPv4(2))
	red1.Reach(podIPv4(2))
	a.idle()
	writes := a.writes()

	for _, mac := range macs {
		announce(forger, mac.String(), "forged")
	}
	for _, pod := range []*rig.Host{blue1, red1} {
		_, err := pod.Ping(t.Context(), cnitest.Ping{To: podIPv4(2), Timeout: rig.Patience})
		require.NoError(t, err)
	}
	a.idle()
	assert.Equal(t, writes, a.writes())
}

func TestTheMTUFollowsTheUnderlayAndSparesRunningPods(t *testing.T) {
	t.Parallel()
	nodes := startSite(t, 2, blueAndRed)
	a, b := nodes[0], nodes[1]
	client := a.pod("blue", 1)
	b.pod("blue", 2)
	client.Reach(podIPv4(2))

	a.IP("link set eth0 mtu 1400")
	b.IP("link set eth0 mtu 1400")
	a.await("new pods get a lower MTU", func() bool { return a.bridge("blue").MTU == 1350 })
	assert.Equal(t, 1450, a.device("blue").MTU)
	rig.Retry(t, "a full-size datagram of a running pod arrives", func() error {
		_, err := client.Ping(t.Context(), cnitest.Ping{To: podIPv4(2), Size: 1450, Timeout: 200 * time.Millisecond})
		return err
	})

	a.IP("link set eth0 mtu 9000")
	a.await("the MTU rises", func() bool { return a.bridge("blue").MTU == 8950 && a.device("blue").MTU == 8950 })

	a.stop()
	a.IP("link add small mtu 1300 master " + names.Bridge("blue") + " type veth")
	assert.Equal(t, 8950, a.bridge("blue").MTU, "the bridge must not follow its ports")

	a.maxMTU = 1200
	a.start()
	a.replace(declared{"blue": {VNI: 100}, "green": {VNI: 300}})
	assert.Equal(t, 1200, a.bridge("blue").MTU)
	assert.Equal(t, 1200, a.device("green").MTU)
}

func TestANodeChangesItsAddress(t *testing.T) {
	t.Parallel()
	nodes := startSite(t, 2, blueAndRed)
	a, b := nodes[0], nodes[1]
	client := a.pod("blue", 1)
	b.pod("blue", 2)
	client.Reach(podIPv4(2))
	move := func(n, other *node, address string) {
		before := n.self
		n.self.Underlay = netip.MustParsePrefix(address).Addr()
		n.IP("addr flush dev eth0", "addr add "+address+" dev eth0")
		n.change(overlay.Change{})
		other.change(overlay.Change{Removed: []overlay.Peer{before}, Added: []overlay.Peer{n.self}})
	}

	device := b.device("blue").Index
	move(b, a, "192.0.2.9/24")
	a.await("only the new address is left", func() bool { return fmt.Sprint(a.floods("blue")) == "[192.0.2.9]" })
	client.Reach(podIPv4(2))
	assert.Equal(t, device, b.device("blue").Index)

	move(a, b, "2001:db8::1/64")
	move(b, a, "2001:db8::2/64")
	client.Reach(podIPv4(2))
	assert.Equal(t, 1430, a.bridge("blue").MTU)
}
