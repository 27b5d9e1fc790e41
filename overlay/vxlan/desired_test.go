package vxlan

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/hostnet"
)

func testPeer(n int) overlay.Peer {
	return overlay.Peer{
		Name: fmt.Sprintf("node%d", n), MAC: overlay.MAC{2, 0, 0, 0, 0, byte(n)},
		Underlay: netip.AddrFrom4([4]byte{192, 0, 2, byte(n)}),
		PodCIDRs: []netip.Prefix{
			netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 244, byte(n), 0}), 24),
			netip.MustParsePrefix(fmt.Sprintf("fd00:10:244:%x::/64", n)),
		},
	}
}

func cidrs(list ...string) []netip.Prefix {
	var all []netip.Prefix
	for _, s := range list {
		all = append(all, netip.MustParsePrefix(s))
	}
	return all
}

func TestDesire(t *testing.T) {
	c := Config{}.withDefaults()
	d, err := desiredState(c, testPeer(1), []overlay.Peer{testPeer(2)})
	require.NoError(t, err)
	v4, v6 := netip.MustParsePrefix("10.244.2.0/24"), netip.MustParsePrefix("fd00:10:244:2::/64")
	assert.Equal(t, desired{
		devices: map[string]device{"cnikit.5000": {
			VNI: 5000, Port: 4789, Local: netip.MustParseAddr("192.0.2.1"), MAC: overlay.MAC{2, 0, 0, 0, 0, 1},
		}},
		addresses: map[netip.Prefix]hostnet.Address{
			netip.MustParsePrefix("10.244.1.0/32"):       {},
			netip.MustParsePrefix("fd00:10:244:1::/128"): {},
		},
		sysctls: map[string]string{
			"net/ipv4/ip_forward": "1", "net/ipv6/conf/all/forwarding": "1",
			"net/ipv4/conf/cnikit.5000/forwarding": "1", "net/ipv4/conf/cnikit.5000/rp_filter": "2",
		},
		neighbors: map[ip]neighbor{
			ipOf(v4.Addr()): {MAC: overlay.MAC{2, 0, 0, 0, 0, 2}}, ipOf(v6.Addr()): {MAC: overlay.MAC{2, 0, 0, 0, 0, 2}},
		},
		fdb: map[fdbKey]fdbEntry{{MAC: overlay.MAC{2, 0, 0, 0, 0, 2}}: {Dst: ipOf(netip.MustParseAddr("192.0.2.2"))}},
		routes: map[routeKey]route{
			newRouteKey(v4, Metric(v4), 0): {Via: ipOf(v4.Addr()), Src: ipOf(netip.MustParseAddr("10.244.1.0"))},
			newRouteKey(v6, 1024, 0):       {Via: ipOf(v6.Addr()), Src: ipOf(netip.MustParseAddr("fd00:10:244:1::"))},
		},
		users: map[overlay.MAC]int{{2, 0, 0, 0, 0, 2}: 2}, mtus: map[int]int{}, tunneled: 1,
	}, d)
}

// Each refused peer is named with the reason, and the valid peer next to it stays.
func TestDesireIsolatesBadPeers(t *testing.T) {
	for name, k := range map[string]struct {
		spoil func(p *overlay.Peer)
		words string
	}{
		"no underlay":   {func(p *overlay.Peer) { p.Underlay = netip.Addr{} }, "underlay address invalid IP: missing"},
		"ipv6 underlay": {func(p *overlay.Peer) { p.Underlay = netip.MustParseAddr("fd00::1") }, "not IPv4"},
		"our underlay": {
			func(p *overlay.Peer) { p.Underlay = netip.MustParseAddr("192.0.2.1") }, "underlay address 192.0.2.1: ",
		},
		"port too large": {func(p *overlay.Peer) { p.Tunnel.Port = 1 << 16 }, "tunnel port=65536: out of range"},
		"no MAC":         {func(p *overlay.Peer) { p.MAC = overlay.MAC{} }, "not a unicast address"},
		"group MAC":      {func(p *overlay.Peer) { p.MAC[0] |= 1 }, "not a unicast address"},
		"our MAC":        {func(p *overlay.Peer) { p.MAC = overlay.MAC{2, 0, 0, 0, 0, 1} }, "give each node its own"},
		"another's MAC":  {func(p *overlay.Peer) { p.MAC = overlay.MAC{2, 0, 0, 0, 0, 2} }, "the peer at 192.0.2.2"},
		"our pod CIDR": {
			func(p *overlay.Peer) { p.PodCIDRs = cidrs("10.244.1.0/24") }, "pod CIDR 10.244.1.0/24: another node",
		},
		"another's CIDR":    {func(p *overlay.Peer) { p.PodCIDRs = cidrs("10.244.2.0/24") }, "another node"},
		"another's gateway": {func(p *overlay.Peer) { p.PodCIDRs = cidrs("10.244.2.0/23") }, "another node"},
		"host bits":         {func(p *overlay.Peer) { p.PodCIDRs = cidrs("10.244.9.1/24") }, "not a network"},
		"zero CIDR":         {func(p *overlay.Peer) { p.PodCIDRs = []netip.Prefix{{}} }, "not a network"},
	} {
		t.Run(name, func(t *testing.T) {
			bad := testPeer(9)
			k.spoil(&bad)
			d, err := desiredState(Config{}.withDefaults(), testPeer(1), []overlay.Peer{testPeer(2), bad, testPeer(3)})
			require.ErrorContains(t, err, `peer "node9": `)
			assert.ErrorContains(t, err, k.words)
			without, err := desiredState(Config{}.withDefaults(), testPeer(1), []overlay.Peer{testPeer(2), testPeer(3)})
			require.NoError(t, err)
			assert.Equal(t, without, d)
		})
	}
}

// An invalid Pod CIDR does not affect the peer's other Pod CIDRs.
func TestDesireKeepsTheGoodCIDRsOfAPeer(t *testing.T) {
	p := testPeer(9)
	p.PodCIDRs = cidrs("10.244.2.0/24", "10.244.9.0/24")
	d, err := desiredState(Config{}.withDefaults(), testPeer(1), []overlay.Peer{testPeer(2), p})
	require.ErrorContains(t, err, "10.244.2.0/24")
	assert.Contains(t, d.routes, newRouteKey(p.PodCIDRs[1], Metric(p.PodCIDRs[1]), 0))
	assert.Equal(t, overlay.MAC{2, 0, 0, 0, 0, 2}, d.neighbors[ipOf(netip.MustParseAddr("10.244.2.0"))].MAC)
}

func TestDesireSkipsFamiliesWithoutPodsHere(t *testing.T) {
	self := testPeer(1)
	self.PodCIDRs = self.PodCIDRs[1:]
	d, err := desiredState(Config{}.withDefaults(), self, []overlay.Peer{testPeer(2)})
	require.NoError(t, err)
	assert.Len(t, d.routes, 1)
	assert.Len(t, d.neighbors, 1)
	assert.Equal(t, map[string]string{"net/ipv6/conf/all/forwarding": "1"}, d.sysctls)
}

func TestDirectPeersNeedNoTunnelForIPv4(t *testing.T) {
	p := testPeer(2)
	p.Path, p.PodCIDRs = overlay.Direct, p.PodCIDRs[:1]
	d, err := desiredState(Config{SkipForwarding: true}.withDefaults(), testPeer(1), []overlay.Peer{p})
	require.NoError(t, err)
	assert.Empty(t, d.neighbors)
	assert.Empty(t, d.fdb)
	assert.Equal(t, map[string]string{"net/ipv4/conf/cnikit.5000/rp_filter": "2"}, d.sysctls)
	key := newRouteKey(p.PodCIDRs[0], Metric(p.PodCIDRs[0]), 0)
	assert.Equal(t, route{Via: ipOf(p.Underlay), Src: ipOf(netip.MustParseAddr("10.244.1.0")), Direct: true},
		d.routes[key])
}

func TestSetTopologyRefusesABadSelf(t *testing.T) {
	for name, spoil := range map[string]func(p *overlay.Peer){
		"underlay=fe80::1%eth0": func(p *overlay.Peer) { p.Underlay = netip.MustParseAddr("fe80::1%eth0") },
		"tunnel=vni=-1":         func(p *overlay.Peer) { p.Tunnel.VNI = -1 },
		"mac=00:00:00:00:00:00": func(p *overlay.Peer) { p.MAC = overlay.MAC{} },
		"podCIDRs=[]: missing":  func(p *overlay.Peer) { p.PodCIDRs = nil },

		"podCIDRs=::ffff:10.244.1.0/24: an IPv4": func(p *overlay.Peer) { p.PodCIDRs = cidrs("::ffff:10.244.1.0/24") },
	} {
		b, err := New(Config{})
		require.NoError(t, err)
		self := testPeer(1)
		spoil(&self)
		err = b.SetTopology(overlay.Topology{Self: &self, Peers: []overlay.Peer{testPeer(2)}})
		require.ErrorContains(t, err, `local node "node1": `+name)
		for _, target := range []interface{ Synced() bool }{b.devices, b.routes, b.fdb, b.neighbors, b.addresses, b.sysctls} {
			assert.False(t, target.Synced())
		}
	}
}

// After a restart, the backend doesn't know which addresses its device would lose.
func TestALoneNodeNeedsPodCIDRsToo(t *testing.T) {
	b, err := New(Config{})
	require.NoError(t, err)
	self := testPeer(1)
	self.PodCIDRs = nil

	var refusal *FieldError
	require.ErrorAs(t, b.SetTopology(overlay.Topology{Self: &self}), &refusal)
	assert.Equal(t, "podCIDRs", refusal.Key)
	assert.False(t, b.addresses.Synced())
}

func TestAPeersTunnelIsNoFieldError(t *testing.T) {
	for _, tunnel := range []overlay.Parameters{{Port: 70000}, {VNI: 1 << 24}, {MTU: -1}} {
		b, err := New(Config{})
		require.NoError(t, err)
		self, peer := testPeer(1), testPeer(2)
		peer.Tunnel = tunnel
		peers := []overlay.Peer{peer}

		require.NoError(t, b.SetTopology(overlay.Topology{Self: &self}))
		ofChange := b.ChangePeers(overlay.Change{Added: peers})
		ofTopology := b.SetTopology(overlay.Topology{Self: &self, Peers: peers})
		for _, err := range []error{ofChange, ofTopology} {
			assert.ErrorContains(t, err, `peer "node2": tunnel`)
			assert.NotErrorAs(t, err, new(*FieldError))
		}
	}
}

func TestALocalPodCIDRMayBeTheAddressOfItsBridge(t *testing.T) {
	b, err := New(Config{})
	require.NoError(t, err)
	self := testPeer(1)
	self.PodCIDRs = cidrs("10.244.1.1/24")

	require.NoError(t, b.SetTopology(overlay.Topology{Self: &self, Peers: []overlay.Peer{testPeer(2)}}))
	assert.Contains(t, b.want.addresses, netip.MustParsePrefix("10.244.1.0/32"))
}

// The owner of a Pod CIDR decides the MTU of its route.
func TestAnOmittedPeerOwnsNoPodCIDR(t *testing.T) {
	b, err := New(Config{})
	require.NoError(t, err)
	self, good, bad := testPeer(1), testPeer(2), testPeer(9)
	bad.MAC, bad.PodCIDRs = overlay.MAC{}, good.PodCIDRs
	first, last := testPeer(3), testPeer(4)
	peers := []overlay.Peer{first, bad, good, bad, last}
	owners := func() (names []string) {
		for _, p := range []overlay.Peer{first, good, last} {
			names = append(names, b.pods.Owner(p.PodCIDRs[0]))
		}
		return names
	}

	require.Error(t, b.SetTopology(overlay.Topology{Self: &self, Peers: peers}))
	assert.Equal(t, []string{"node3", "node2", "node4"}, owners())

	require.NoError(t, b.SetTopology(overlay.Topology{Self: &self}))
	require.Error(t, b.ChangePeers(overlay.Change{Added: peers}))
	assert.Equal(t, []string{"node3", "node2", "node4"}, owners())
}

func TestStateIsPrinted(t *testing.T) {
	d := device{VNI: 5000, Port: 4789, Local: netip.MustParseAddr("192.0.2.1"), MAC: overlay.MAC{2, 0, 0, 0, 0, 1}}
	assert.Equal(t, "vni 5000 port 4789 local 192.0.2.1 mac 02:00:00:00:00:01 mtu auto", d.String())
	d.MTU, d.Underlay, d.Learning, d.Down, d.NoARP, d.Unmarked, d.LinkLocal, d.Odd =
		1300, "eth1", true, true, true, true, true, "ttl"
	assert.Equal(t, "vni 5000 port 4789 local 192.0.2.1 mac 02:00:00:00:00:01 mtu 1300 dev eth1 learning down noarp "+
		"unmarked link-local ttl", d.String())
	p := netip.MustParsePrefix("10.1.2.0/24")
	assert.Equal(t, "10.1.2.0/24", newRouteKey(p, Metric(p), 0).String())
	assert.Equal(t, "10.1.2.0/24 metric 5", newRouteKey(p, 5, 0).String())
	assert.Equal(t, "10.1.2.0/24 metric 5 tos 8", newRouteKey(p, 5, 8).String())
	assert.Equal(t, "tunnel via 10.1.2.0 src 10.1.1.0 twice",
		route{Via: ipOf(p.Addr()), Src: ipOf(netip.MustParseAddr("10.1.1.0")), Odd: twice}.String())
	assert.Equal(t, "00:00:00:00:00:00 at 192.0.2.1", fdbKey{Group: ipOf(d.Local)}.String())
	assert.Equal(t, "02:00:00:00:00:01", fdbKey{MAC: d.MAC}.String())
	assert.Equal(t, "at 192.0.2.1 dynamic vni 7", fdbEntry{Dst: ipOf(d.Local), Dynamic: true, VNI: 7}.String())
	assert.Equal(t, "at 02:00:00:00:00:01 dynamic", neighbor{MAC: d.MAC, Dynamic: true}.String())
	assert.Equal(t, "present but unusable", hostnet.Address{Unusable: true}.String())
}

func TestMetric(t *testing.T) {
	for prefix, want := range map[string]int{
		// These values must never change: nodes of different versions need not agree,
		// but a restart with another function would replace every route.
		"10.244.2.0/24":      28299876,
		"10.244.3.0/24":      29964464,
		"fd00:10:244:2::/64": 1024,
		"::/0":               1024,
	} {
		assert.Equal(t, want, Metric(netip.MustParsePrefix(prefix)), prefix)
	}
	assert.Equal(t, Metric(netip.MustParsePrefix("10.1.2.3/24")), Metric(netip.MustParsePrefix("10.1.2.0/24")),
		"host bits do not count")
	assert.NotEqual(t, Metric(netip.MustParsePrefix("10.1.2.0/24")), Metric(netip.MustParsePrefix("10.1.2.0/25")))
}

// Pod CIDRs are consecutive; their metrics must not be.
func TestMetricsAreSpread(t *testing.T) {
	seen := map[int]int{}
	for i := range 65536 {
		m := Metric(netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(i >> 8), byte(i), 0}), 24))
		assert.GreaterOrEqual(t, m, 16777216)
		assert.LessOrEqual(t, m, 33554431)
		seen[m]++
	}
	worst := 0
	for _, n := range seen {
		worst = max(worst, n)
	}
	assert.LessOrEqual(t, worst, 4)
	assert.Greater(t, len(seen), 65000)
}

func TestIPKeepsEveryFormOfAddress(t *testing.T) {
	assert.Equal(t, ip{}, ipOf(netip.Addr{}))
	assert.False(t, ip{}.Addr().IsValid())
	for _, text := range []string{"0.0.0.0", "192.0.2.1", "::", "::ffff:192.0.2.1", "fd00::1"} {
		assert.Equal(t, text, ipOf(netip.MustParseAddr(text)).String())
	}
}
