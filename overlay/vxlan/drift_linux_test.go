package vxlan_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// Changes by other programs are repaired after events alone: the engine's periodic
// resync is off.
func TestDriftIsRepairedByEvents(t *testing.T) {
	const (
		unaffected  = iota // the third node does not lose a packet
		interrupted        // the drift itself cuts off all nodes
		recreated          // the repair also needs a new device
	)
	for _, k := range []struct {
		name   string
		drift  string
		effect int
	}{
		{"route deleted", "ip route del 10.244.2.0/24 proto 155", unaffected},
		{"ipv6 route deleted", "ip route del fd00:10:244:2::/64 proto 155", unaffected},
		{"all routes flushed", "ip route flush proto 155", interrupted},
		{
			"route via another node",
			"ip route replace 10.244.2.0/24 via 10.244.3.0 dev cnikit.5000 onlink proto 155 metric 28299876", unaffected,
		},
		{
			"second route beside ours",
			"ip route append 10.244.2.0/24 via 10.244.3.0 dev cnikit.5000 onlink proto 155 metric 28299876", unaffected,
		},
		{
			"second route before ours",
			"ip route prepend 10.244.2.0/24 via 10.244.3.0 dev cnikit.5000 onlink proto 155 metric 28299876", unaffected,
		},
		{
			"second ipv6 path",
			"ip route append fd00:10:244:2::/64 via fd00:10:244:3:: dev cnikit.5000 onlink proto 155", unaffected,
		},
		{
			"route with an MTU",
			"ip route replace 10.244.2.0/24 via 10.244.2.0 dev cnikit.5000 onlink src 10.244.1.0 proto 155 " +
				"metric 28299876 mtu 1000", unaffected,
		},
		{
			"unknown route of ours",
			"ip route add 10.77.0.0/24 via 10.244.3.0 dev cnikit.5000 onlink proto 155 metric 9", unaffected,
		},
		{"neighbor deleted", "ip neigh del 10.244.2.0 dev cnikit.5000", unaffected},
		{
			"neighbor with another MAC",
			"ip neigh replace fd00:10:244:2:: lladdr 02:00:00:00:00:99 dev cnikit.5000", unaffected,
		},
		{"unknown neighbor", "ip neigh add 10.244.9.0 lladdr 02:00:00:00:00:99 dev cnikit.5000", unaffected},
		{"neighbors flushed", "ip neigh flush dev cnikit.5000 nud all", interrupted},
		{"forwarding entry deleted", "bridge fdb del MAC2 dev cnikit.5000 dst 192.0.2.2", unaffected},
		{"forwarding entry to elsewhere", "bridge fdb replace MAC2 dev cnikit.5000 dst 192.0.2.77", unaffected},
		{
			"forwarding entry to another port", "bridge fdb replace MAC2 dev cnikit.5000 dst 192.0.2.2 port 9 vni 9", unaffected,
		},
		{"second VXLAN on the port", "ip link add other up type vxlan id 7 dstport 4789 dev eth0", unaffected},
		{"underlay MTU down and up", "ip link set eth0 mtu 1400; ip link set eth0 mtu 1500", unaffected},
		{"unknown forwarding entry", "bridge fdb add 02:00:00:00:00:99 dev cnikit.5000 dst 192.0.2.77", unaffected},
		{
			"flood entries",
			"bridge fdb append 00:00:00:00:00:00 dev cnikit.5000 dst 192.0.2.77; " +
				"bridge fdb append 00:00:00:00:00:00 dev cnikit.5000 dst 192.0.2.78", unaffected,
		},
		{"device down", "ip link set cnikit.5000 down", interrupted},
		{"device down and up", "ip link set cnikit.5000 down; ip link set cnikit.5000 up", interrupted},
		{"device deleted", "ip link del cnikit.5000", recreated},
		{"device renamed", "ip link set cnikit.5000 name stolen", recreated},
		{"MAC changed", "ip link set cnikit.5000 address 02:00:00:00:00:99", interrupted},
		{"MTU changed", "ip link set cnikit.5000 mtu 1300", unaffected},
		{"alias removed", `ip link set cnikit.5000 alias ""`, unaffected},
		{"noarp set", "ip link set cnikit.5000 arp off", interrupted},
		{"learning on", "ip link set cnikit.5000 type vxlan learning", unaffected},
		{"ttl set", "ip link set cnikit.5000 type vxlan ttl 1", recreated},
		{"address removed", "ip address del 10.244.1.0/32 dev cnikit.5000", interrupted},
		{"ipv6 address removed", "ip address del fd00:10:244:1::/128 dev cnikit.5000", interrupted},
		{"unknown address", "ip address add 10.99.0.1/32 dev cnikit.5000", unaffected},
		{"forwarding off", "sysctl net/ipv4/ip_forward=0", interrupted},
		{"ipv6 forwarding off", "sysctl net/ipv6/conf/all/forwarding=0", interrupted},
		{"forwarding off on the device", "sysctl net/ipv4/conf/cnikit.5000/forwarding=0", interrupted},
		{"strict filter on the device", "sysctl net/ipv4/conf/cnikit.5000/rp_filter=1", unaffected},
		{"underlay down and up", "ip link set eth0 down; ip link set eth0 up", interrupted},
		{"underlay renamed", "ip link set eth0 name wan", unaffected},
		{
			"underlay address away and back",
			"ip address del 192.0.2.1/24 dev eth0; ip address add 192.0.2.1/24 dev eth0", interrupted,
		},
		{"underlay deleted and made again", "ip link del eth0", recreated},
	} {
		t.Run(k.name, func(t *testing.T) {
			t.Parallel()
			if strings.HasSuffix(k.name, " renamed") {
				testenv.Since(t, 6, 2, "renaming a link that is up")
			}
			f := newFabric(t, 3)
			f.start(vxlan.Config{})
			n := f.nodes[0]
			want, before := n.state(), n.index()
			if k.effect == unaffected {
				defer echo(n, f.nodes[2])()
			}
			n.Run(strings.ReplaceAll(k.drift, "MAC2", f.nodes[1].peer.MAC.String()))
			if k.drift == "ip link del eth0" {
				f.join(n)
			}
			n.settled()
			assert.Equal(t, want, strings.ReplaceAll(n.state(), "dev wan", "dev eth0"))
			assert.Empty(t, n.backend.StrictFilters())
			assert.Equal(t, k.effect != recreated, before == n.index(), "the same device as before")
			allReach(f.nodes[:2]...)
		})
	}
}

// The backend must not change foreign state.
func TestForeignStateIsLeftAlone(t *testing.T) {
	f := newFabric(t, 2)
	n := f.nodes[0]
	n.options.HoldFor = 100 * time.Millisecond // the removal of the only peer counts as a mass deletion
	n.Run("ip route add 10.244.2.0/24 via 192.0.2.66 metric 1073741824 proto static; " +
		"ip route add 10.98.0.0/24 via 192.0.2.66 proto 155; " +
		// the last one is exactly at the place of the backend's route
		"ip route add fd00:10:244:2::/64 dev lo metric 1024 proto static")
	foreign := func() string {
		return n.Run("ip route show via 192.0.2.66; ip -6 route show fd00:10:244:2::/64 dev lo")
	}
	before := foreign()
	for _, n := range f.nodes {
		n.start(vxlan.Config{})
	}
	f.setNodes(f.nodes...)
	f.nodes[1].settled()
	n.eventually("ipv4 route", func() bool {
		return strings.Contains(n.state(), "route ipv4 10.244.2.0/24 via 10.244.2.0")
	})
	n.eventually("error of the ipv6 route", func() bool { return strings.Contains(n.failing(), "fd00:10:244:2::/64") })
	assert.Contains(t, n.failing(), "this destination and metric 1024")
	assert.Equal(t, before, foreign())
	reach(n, f.nodes[1], 0)

	t.Run("gone after the foreign one went", func(t *testing.T) {
		n.Run("ip route del fd00:10:244:2::/64 dev lo")
		n.settled()
		reach(n, f.nodes[1], 1)
	})
	t.Run("removal of the peer leaves them", func(t *testing.T) {
		f.setNodes(n)
		n.settled()
		assert.Contains(t, foreign(), "10.244.2.0/24")
		assert.Contains(t, foreign(), "10.98.0.0/24")
		assert.NotContains(t, n.state(), f.nodes[1].peer.MAC.String())
	})
}

// The kernel distinguishes appended routes by gateway: the backend's route and a
// foreign route can share destination and metric. A replacement affects the first one,
// whoever owns it.
func TestForeignRouteBesideOursIsNotReplaced(t *testing.T) {
	f := newFabric(t, 3)
	f.start(vxlan.Config{})
	n := f.nodes[0]
	n.Run("ip route prepend 10.244.2.0/24 via 192.0.2.66 metric 28299876 proto static")
	// The kernel cannot make a replacement depend on the owner, so the backend must have noticed the route.
	n.reports("duplicate-route 10.244.2.0/24")
	self := n.peer
	self.PodCIDRs = []netip.Prefix{netip.MustParsePrefix("10.244.55.0/24")} // another source address for all routes
	all := topology(n, f.nodes...)
	all.Self = &self
	require.NoError(t, n.backend.SetTopology(all))
	n.eventually("error", func() bool { return strings.Contains(n.failing(), "10.244.2.0/24") })
	assert.Contains(t, n.failing(), "another program's")
	assert.NotEmpty(t, n.Run("ip route show via 192.0.2.66"))
}

func TestUnderlayAddressChangeIsMadeInPlace(t *testing.T) {
	f := newFabric(t, 2)
	f.start(vxlan.Config{})
	a, b := f.nodes[0], f.nodes[1]
	index := a.index()
	a.Run("ip address del 192.0.2.1/24 dev eth0; ip address add 192.0.2.101/24 dev eth0")
	writes := a.backend.Writes()
	a.peer.Underlay = netip.MustParseAddr("192.0.2.101")
	f.setNodes(a, b)
	f.settled()
	assert.Equal(t, writes+1, a.backend.Writes(), "one write on the node itself")
	assert.Contains(t, a.state(), "local 192.0.2.101")
	assert.Contains(t, b.state(), fmt.Sprintf("fdb %v dev cnikit.5000 dst 192.0.2.101", a.peer.MAC))
	assert.Equal(t, index, a.index())
	allReach(a, b)
}

func TestMTUFollowsTheUnderlay(t *testing.T) {
	f := newFabric(t, 1)
	f.start(vxlan.Config{})
	n := f.nodes[0]
	for _, mtu := range []int{1400, 1500} {
		n.Run(fmt.Sprintf("ip link set eth0 mtu %d", mtu))
		n.settled()
		assert.Contains(t, n.state(), fmt.Sprintf("vxlan mtu %d ", mtu-50))
		assert.Equal(t, mtu-50, n.backend.MTU())
	}
}

// Foreign routes and rules that cut off one node, and a flushed firewall, do not affect the other nodes.
func TestForeignChangesLoseNoPacketsOfOtherNodes(t *testing.T) {
	f := newFabric(t, 3, filtered)
	f.start(vxlan.Config{})
	n := f.nodes[0]
	defer echo(n, f.nodes[2])()
	rules := n.Run("nft list ruleset")
	n.Run("nft flush ruleset; ip route add blackhole 10.244.2.0/24; ip route add blackhole fd00:10:244:2::/64 table 7; " +
		"ip -6 rule add lookup 7 pref 7")
	n.settled()
	assert.Equal(t, rules, n.Run("nft list ruleset"))
	n.reports("conflicting-route 10.244.2.0/24", "policy-route fd00:10:244:2::/64")
	n.Run("ip route del blackhole 10.244.2.0/24; ip -6 rule del pref 7") // fails if the backend has removed them
	allReach(f.nodes...)
}

func TestPodCIDRsAreSwappedWhileDeletesAreHeld(t *testing.T) {
	f := newFabric(t, 4, filtered)
	f.start(vxlan.Config{})
	a, b, c := f.nodes[0], f.nodes[1], f.nodes[2]
	defer echo(a, f.nodes[3])()
	a.engine.HoldDeletes(true)
	before := []overlay.Peer{b.peer, c.peer}
	b.peer.PodCIDRs, c.peer.PodCIDRs = c.peer.PodCIDRs, b.peer.PodCIDRs
	b.peer.MAC = overlay.TunnelMAC("recreated") // leaves an entry to hold
	require.NoError(t, a.whole.(overlay.IncrementalBackend).ChangePeers(overlay.Change{
		Removed: before, Added: []overlay.Peer{b.peer, c.peer},
	}))
	for _, n := range []*node{b, c} {
		n.Run("ip link del pod")
		n.addPod()
		require.NoError(t, n.whole.SetTopology(topology(n, f.nodes...)))
		n.settled()
	}
	a.eventually("convergence", a.converged)
	allReach(a, b, c)
	assert.Contains(t, a.state(), before[0].MAC.String(), "held")
}
