package vxlan_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// ownMAC is an option of newFabric: the node's MAC address is not derived from its UID.
func ownMAC(n *node) {
	n.peer.MAC = overlay.MAC{0x0a, 0x77, 0, 0, 0, n.peer.MAC[5]}
}

// addUnmarked adds a device with the default name and the node's MAC address.
func (n *node) addUnmarked(settings string) {
	n.T.Helper()
	n.Run("ip link add cnikit.5000 address " + n.peer.MAC.String() + " type vxlan " + settings)
}

func TestADeviceThatCanBeKeptIsTakenOver(t *testing.T) {
	for name, settings := range map[string]string{
		"as the backend makes it": "local 192.0.2.1 dev eth0 nolearning",
		"with learning":           "local 192.0.2.1 dev eth0",
		"without a local address": "dev eth0",
		"without an underlay":     "local 192.0.2.1",
		"from another address":    "local 192.0.2.99 dev eth0",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFabric(t, 2, ownMAC)
			n := f.nodes[0]
			n.addUnmarked("id 5000 dstport 4789 " + settings)
			index := n.index()

			f.start(vxlan.Config{})
			assert.Equal(t, index, n.index())
			assert.Contains(t, n.state(), "vni 5000 port 4789 dev eth0 local 192.0.2.1")
			assert.NoError(t, n.backend.Obstacles())
			allReach(f.nodes...)
		})
	}
}

func TestADeviceThatCannotBeKeptStaysUnchanged(t *testing.T) {
	const usual = "id 5000 dstport 4789 local 192.0.2.1 dev eth0 "
	const over6 = "id 5000 dstport 4789 local 2001:db8::1 dev eth0 "
	for _, k := range []struct {
		named, settings string
		overIPv6        bool
	}{
		{named: "vni 7 instead of 5000", settings: "id 7 dstport 4789 local 192.0.2.1 dev eth0"},
		{named: "port 8472 instead of 4789", settings: "id 5000 dstport 8472 local 192.0.2.1 dev eth0"},
		{named: "an IPv6 underlay", settings: over6},
		{named: "an IPv4 underlay", settings: "id 5000 dstport 4789 dev eth0", overIPv6: true},
		{named: "udp6zerocsumrx", settings: over6 + "udp6zerocsumrx", overIPv6: true},
		{named: "gbp", settings: usual + "gbp"},
		{named: "group", settings: usual + "remote 192.0.2.2"},
		{named: "external", settings: "external dstport 4789"},
		{named: "proxy,l2miss,l3miss", settings: usual + "proxy l2miss l3miss"},
		{named: "ttl", settings: usual + "ttl 9"},
		{named: "master", settings: usual + "; ip link add other type bridge; ip link set cnikit.5000 master other"},
		{named: `the alias "theirs"`, settings: usual + "; ip link set cnikit.5000 alias theirs"},
		{
			named:    "the MAC address 0a:77:00:00:01:00 instead of this node's",
			settings: usual + "; ip link set cnikit.5000 address 0a:77:00:00:01:00",
		},
	} {
		t.Run(k.named, func(t *testing.T) {
			t.Parallel()
			options := []func(*node){ownMAC}
			if k.overIPv6 {
				options = append(options, overIPv6)
			}
			f := newFabric(t, 1, options...)
			n := f.nodes[0]
			n.Forward()
			n.addUnmarked(k.settings)
			n.Run("ip address add 203.0.113.1/24 dev cnikit.5000; sysctl net/ipv4/conf/cnikit.5000/rp_filter=1; " +
				"sysctl net/ipv4/conf/all/rp_filter=0")
			state := func() string {
				return n.Run("ip -details address show dev cnikit.5000; ip -4 netconf show dev cnikit.5000")
			}
			before := state()

			n.start(vxlan.Config{})
			f.setNodes(n)
			refusal, finding := n.refusal()
			assert.Equal(t, "device-taken cnikit.5000", brief(finding))
			assert.Contains(t, refusal.Reason, k.named)
			assert.ErrorContains(t, n.backend.Obstacles(), k.named)

			n.eventually("a whole round", func() bool { return n.engine.Status().Round.Number > 0 })
			n.stop()
			_ = n.backend.Cleanup(t.Context()) // it may report the device
			assert.Equal(t, before, state())
		})
	}
}

func TestARefusalSaysHowToTakeTheDeviceOver(t *testing.T) {
	for fix, config := range map[string]vxlan.Config{
		"configure VNI 5000 and port 4789":         {Port: 8472},
		"configure the device name cnikit.5000 to": {Device: "other"},
	} {
		f := newFabric(t, 1, ownMAC)
		n := f.nodes[0]
		n.addUnmarked("id 5000 dstport 4789 local 192.0.2.1 dev eth0")

		n.start(config)
		f.setNodes(n)
		refusal, _ := n.refusal()
		assert.Contains(t, refusal.Fix, fix)
	}
}

func TestADeviceInABridgeNeedsTablesOfItsOwn(t *testing.T) {
	f := newFabric(t, 1, ownMAC)
	n := f.nodes[0]
	n.addUnmarked("id 5000 dstport 4789 local 192.0.2.1 dev eth0 gbp")
	n.IP("link add other type bridge", "link set cnikit.5000 master other")

	n.start(vxlan.Config{})
	f.setNodes(n)
	refusal, _ := n.refusal()
	assert.Contains(t, refusal.Fix, "package reconcile")
}

// flannel has one device for each IP family, with the same VNI and port.
func TestTwoBackendsTakeOverADeviceEach(t *testing.T) {
	f := newFabric(t, 2, ownMAC, dualStack)
	ofFamily := func(n *node, family int) overlay.Peer {
		p := n.peer
		p.PodCIDRs = p.PodCIDRs[family : family+1]
		p.Underlay = p.Address(p.PodCIDRs[0].Addr())
		return p
	}

	for i, n := range f.nodes {
		for family, device := range []string{"old4", "old6"} {
			self := ofFamily(n, family)
			n.IP(fmt.Sprintf("link add %s address %v type vxlan id 1 dstport 8472 local %v", device, self.MAC, self.Underlay))
			index := n.Link(device).Attrs().Index

			n.start(vxlan.Config{Device: device, VNI: 1, Port: 8472, RouteProtocol: 200 + family})
			peers := []overlay.Peer{ofFamily(f.nodes[1-i], family)}
			require.NoError(t, n.backend.SetTopology(overlay.Topology{Self: &self, Peers: peers}))
			n.settled()
			assert.Equal(t, index, n.Link(device).Attrs().Index)
		}
	}
	allReach(f.nodes...)
}

func TestAnUnmarkedDeviceWithTheDerivedMACIsRecreated(t *testing.T) {
	for name, options := range map[string][]func(*node){"usually": nil, "if the node now has its own MAC": {ownMAC}} {
		t.Run(name, func(t *testing.T) {
			f := newFabric(t, 1, options...)
			n := f.nodes[0]
			n.Run("ip link add cnikit.5000 address " + overlay.TunnelMAC(n.peer.UID).String() +
				" type vxlan id 5000 dstport 4789 local 192.0.2.1 gbp")

			f.start(vxlan.Config{})
			details := n.Run("ip -details link show cnikit.5000")
			assert.NotContains(t, details, "gbp")
			assert.Contains(t, details, n.peer.MAC.String())
		})
	}
}

func TestTunnelAddressesKeepTheirMasksOnlyWithAnOwnMAC(t *testing.T) {
	for want, options := range map[string][]func(*node){
		"10.244.1.0/16 fd00:10:244:1::/48":  {ownMAC},
		"10.244.1.0/32 fd00:10:244:1::/128": nil,
	} {
		f := newFabric(t, 1, options...)
		n := f.nodes[0]
		n.addUnmarked("id 5000 dstport 4789 local 192.0.2.1 dev eth0")
		n.Run("ip link set cnikit.5000 addrgenmode none")

		// The device is down, so the IPv6 address is tentative.
		n.Run("ip address add 10.244.1.0/16 dev cnikit.5000; ip address add fd00:10:244:1::/48 dev cnikit.5000; " +
			"ip address add 203.0.113.1/24 dev cnikit.5000")

		f.start(vxlan.Config{})
		fields := strings.Fields(n.Run("ip -brief address show dev cnikit.5000"))
		require.Equal(t, want, strings.Join(fields[2:], " "))
	}
}
