package routed_test

import (
	"errors"
	"fmt"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/routed"
)

func direct() routed.Config {
	return routed.Config{
		Name: "direct", RouteProtocol: 156,
		NextHop: func(peer overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error) {
			return peer.Address(cidr.Addr()), overlay.MAC{}, nil
		},
	}
}

// member returns a dual-stack node on the common link.
func member(n int) overlay.Node {
	return overlay.Node{
		Name: fmt.Sprint("node", n), UID: fmt.Sprint(n),
		Addresses: []string{fmt.Sprint("192.0.2.", n), fmt.Sprint("2001:db8::", n)},
		PodCIDRs:  []string{fmt.Sprintf("10.1.%d.0/24", n), fmt.Sprintf("fd00:%d::/64", n)},
	}
}

// topology is the view of node1.
func topology(peers ...overlay.Node) overlay.Topology {
	return overlay.Plan(append(peers, member(1)), overlay.Local{NodeName: "node1"}, overlay.Policy{})
}

func problems(b overlay.Backend) (all []string) {
	d := b.Describe()
	for _, p := range d.Problems() {
		all = append(all, fmt.Sprint(p.Kind, " ", p.Node, " ", p.Value))
	}
	return all
}

func TestNewNamesTheBadField(t *testing.T) {
	device := func(overlay.Peer) netlink.Link { return &netlink.Iptun{} }
	for want, spoil := range map[string]func(*routed.Config){
		`Name=""`:                   func(c *routed.Config) { c.Name = "" },
		`Name="a b"`:                func(c *routed.Config) { c.Name = "a b" },
		"RouteProtocol=2":           func(c *routed.Config) { c.RouteProtocol = 2 },
		"RouteProtocol=256":         func(c *routed.Config) { c.RouteProtocol = 256 },
		"NextHop=<nil>":             func(c *routed.Config) { c.NextHop = nil },
		"Overhead=0":                func(c *routed.Config) { c.Device = device },
		"Device=<nil>":              func(c *routed.Config) { c.Overhead = 20 },
		`Description.Device=""`:     func(c *routed.Config) { c.Device = device },
		`Description.DeviceKind=""`: func(c *routed.Config) { c.Device, c.Description.Device = device, "ipip0" },
		"Description.Packets=":      func(c *routed.Config) { c.Device, c.Description.Packets.VNI = device, 7 },
		"MTU=67":                    func(c *routed.Config) { c.Device, c.MTU = device, 67 },
		"MTU=65516":                 func(c *routed.Config) { c.Device, c.Overhead, c.MTU = device, 20, 65516 },
		"Overhead, MTU":             func(c *routed.Config) { c.MTU = 1400 },
		"MTU and Adopt":             func(c *routed.Config) { c.Adopt = func(netlink.Link) bool { return true } },
		"Encrypted=true":            func(c *routed.Config) { c.Description.Encrypted = true },
	} {
		c := direct()
		spoil(&c)
		_, err := routed.New(c)
		assert.ErrorContains(t, err, want)
	}
}

func TestADeviceOfAnotherKindIsRefused(t *testing.T) {
	for link, want := range map[netlink.Link]string{
		&netlink.Vxlan{}: `DeviceKind="sit": Device returned the kind "vxlan"`, nil: "Device returned nil",
		&netlink.Sittun{}: "", &netlink.Ip6tnl{}: "",
	} {
		c := direct()
		c.Device, c.Overhead = func(overlay.Peer) netlink.Link { return link }, 20
		c.Description = overlay.Description{Device: "sit1", DeviceKind: "sit", Packets: overlay.Packets{Protocol: 41}}
		b, err := routed.New(c)
		require.NoError(t, err)
		if err := b.SetTopology(topology()); want == "" {
			assert.NoError(t, err)
		} else {
			assert.ErrorContains(t, err, want)
		}
	}
}

func TestALocalNodeWithoutAUsablePrefixIsRefused(t *testing.T) {
	for want, prefixes := range map[string][]netip.Prefix{
		"PodCIDRs: missing":                             nil,
		"pod CIDR 172.31.0.1/16: not a network address": {netip.MustParsePrefix("172.31.0.1/16")},
		"invalid Prefix: not a network address":         {{}},
	} {
		withDevice, err := newVXLAN(7)
		require.NoError(t, err)
		withoutDevice, err := routed.New(direct())
		require.NoError(t, err)

		for _, b := range []overlay.Backend{withDevice, withoutDevice} {
			bad := topology()
			bad.Self.PodCIDRs = prefixes
			err := b.SetTopology(bad)
			assert.ErrorContains(t, err, want)
			assert.ErrorContains(t, err, "/32 or /128")
			assert.NoError(t, b.SetTopology(overlay.Topology{}), "a missing local node is no error")
		}
	}
}

func TestALocalNodeWithoutAMACIsRefused(t *testing.T) {
	b, err := newVXLAN(7)
	require.NoError(t, err)
	bad := topology()
	bad.Self.MAC = overlay.MAC{}
	require.ErrorContains(t, b.SetTopology(bad), "MAC address 00:00:00:00:00:00")
}

func TestFaultsOfAHandBuiltTopologyAreProblems(t *testing.T) {
	good := topology(member(2), member(3))
	unmasked := []netip.Prefix{netip.MustParsePrefix("172.31.0.3/16")}
	for want, spoil := range map[string]func(*overlay.Peer){
		"no-pod-cidr node3 ":                                func(p *overlay.Peer) { p.PodCIDRs = nil },
		"bad-pod-cidr node3 172.31.0.3/16":                  func(p *overlay.Peer) { p.PodCIDRs = unmasked },
		"pod-cidr-overlap node3 10.1.2.0/24":                func(p *overlay.Peer) { p.PodCIDRs = good.Peers[0].PodCIDRs },
		"pod-cidr-overlap node3 10.1.1.0/24":                func(p *overlay.Peer) { p.PodCIDRs = good.Self.PodCIDRs },
		"mac-collision node3 " + good.Self.MAC.String():     func(p *overlay.Peer) { p.MAC = good.Self.MAC },
		"mac-collision node3 " + good.Peers[0].MAC.String(): func(p *overlay.Peer) { p.MAC = good.Peers[0].MAC },

		"bad-mac node3 10.1.3.0/24": func(p *overlay.Peer) { p.MAC, p.PodCIDRs = overlay.MAC{}, p.PodCIDRs[:1] },
	} {
		b, err := newVXLAN(7)
		require.NoError(t, err)
		bad := topology(member(2), member(3))
		spoil(&bad.Peers[1])

		require.NoError(t, b.SetTopology(bad))
		assert.Equal(t, []string{want}, problems(b))
	}
}

// The property test checks that these peers are left out.
func TestAProblemNamesTheFieldTheValueAndTheFix(t *testing.T) {
	addr, prefix := netip.MustParseAddr, netip.MustParsePrefix
	for _, k := range []struct {
		spoil         func(*overlay.Peer)
		kind, message string
	}{
		{
			func(p *overlay.Peer) { p.Underlay = netip.Addr{} },
			overlay.NoAddress, `Underlay "invalid IP": missing; set it as soon as`,
		},
		{
			func(p *overlay.Peer) { p.Underlay = addr("::ffff:192.0.2.3") },
			overlay.NoAddress, `Underlay "::ffff:192.0.2.3": an IPv4 address in IPv6 form; convert it with netip.Addr.Unmap`,
		},
		{
			func(p *overlay.Peer) { p.Underlay = addr("192.0.2.1") },
			overlay.DuplicateAddress, `Underlay "192.0.2.1": this node already uses it; give each node its own`,
		},
		{
			func(p *overlay.Peer) { p.MAC = overlay.MAC{1, 0, 0, 0, 0, 3} },
			overlay.BadMAC, `MAC address "01:00:00:00:00:03": not a unicast address; use that of the node's device`,
		},
		{
			func(p *overlay.Peer) { p.PodCIDRs[0] = prefix("::ffff:172.31.0.3/128") },
			overlay.BadPodCIDR, `pod CIDR "::ffff:172.31.0.3/128": an IPv4 address in IPv6 form; convert it`,
		},
		{
			func(p *overlay.Peer) { p.PodCIDRs[0] = prefix("10.1.2.0/25") },
			"no-next-hop", `pod CIDR "10.1.2.0/25": gateway 10.1.2.0: the peer with the MAC address`,
		},
	} {
		b, err := newVXLAN(7)
		require.NoError(t, err)
		bad := topology(member(2), member(3))
		k.spoil(&bad.Peers[1])
		require.NoError(t, b.SetTopology(bad))

		d := b.Describe()
		found := d.Problems()
		require.Len(t, found, 1, k.message)
		assert.Equal(t, k.kind, found[0].Kind)
		assert.Contains(t, found[0].Message, `node "node3": `+k.message)
	}
}

// A gateway is refused only where the kernel would refuse its route, or lose the packets.
func TestUsableGateways(t *testing.T) {
	const ipv4, ipv6 = 0, 1
	for _, k := range []struct {
		via                            string
		family                         int
		withoutDevice, plain, resolved bool // usable without a device, with one, and with a neighbor too
	}{
		{"192.0.2.2", ipv4, true, true, true},
		{"2001:db8::2", ipv4, true, true, true},
		{"169.254.1.1", ipv4, true, true, true},
		{"192.0.2.1", ipv4, true, false, false},
		{"fe80::2", ipv6, false, true, true},
		{"::ffff:192.0.2.2", ipv4, false, false, true},
		{"::ffff:192.0.2.2", ipv6, false, true, true},
		{"192.0.2.2", ipv6, false, false, false},
		{"2001:db8::1", ipv6, false, false, false},
		{"fe80::2%eth0", ipv6, false, false, false},
		{"0.0.0.0", ipv4, false, false, false},
		{"127.0.0.1", ipv4, false, false, false},
		{"224.0.0.1", ipv4, false, false, false},
	} {
		usable := func(c routed.Config, mac overlay.MAC) bool {
			c.NextHop = func(overlay.Peer, netip.Prefix) (netip.Addr, overlay.MAC, error) {
				return netip.MustParseAddr(k.via), mac, nil
			}
			b, err := routed.New(c)
			require.NoError(t, err)

			one := topology(member(2))
			one.Peers[0].PodCIDRs = one.Peers[0].PodCIDRs[k.family:][:1]
			require.NoError(t, b.SetTopology(one))
			return len(problems(b)) == 0
		}

		c := withDevice(&netlink.Vxlan{})
		assert.Equal(t, k.withoutDevice, usable(direct(), overlay.MAC{}), "%+v", k)
		assert.Equal(t, k.plain, usable(c, overlay.MAC{}), "%+v", k)
		assert.Equal(t, k.resolved, usable(c, overlay.MAC{2}), "%+v", k)
	}
}

// withDevice returns the configuration of a tunnel whose gateways are the peers' tunnel addresses.
func withDevice(link netlink.Link) routed.Config {
	c := direct()
	c.Overhead = 50
	c.Description = overlay.Description{Device: "mynet0", DeviceKind: link.Type(), Packets: overlay.Packets{Port: 4790}}
	c.Device = func(overlay.Peer) netlink.Link { return link }
	c.NextHop = func(peer overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error) {
		return cidr.Addr(), peer.MAC, nil
	}
	return c
}

func TestOnlyAForwardingEntryNeedsTheUnderlayOfAPeer(t *testing.T) {
	overIPv6 := &netlink.Vxlan{SrcAddr: netip.MustParseAddr("2001:db8::1").AsSlice()}
	for _, k := range []struct {
		link     netlink.Link
		underlay netip.Addr
		want     []string
	}{
		{link: &netlink.Geneve{}},
		{link: overIPv6, underlay: netip.MustParseAddr("2001:db8::2")},
		{link: overIPv6, underlay: netip.MustParseAddr("fe80::2%eth0")},
		{link: overIPv6, underlay: netip.MustParseAddr("192.0.2.2"), want: []string{"no-address node2 192.0.2.2"}},
	} {
		b, err := routed.New(withDevice(k.link))
		require.NoError(t, err)
		byHand := topology(member(2))
		byHand.Peers[0].Underlay = k.underlay

		require.NoError(t, b.SetTopology(byHand))
		assert.Equal(t, k.want, problems(b), k.underlay)
	}
}

// Such a device runs over IPv4 if the backend creates it, but an adopted one may not.
func TestADeviceWithoutASourceMayHaveEitherFamily(t *testing.T) {
	b, err := routed.New(withDevice(&netlink.Vxlan{}))
	require.NoError(t, err)
	byHand := topology(member(2), member(3))
	byHand.Self.Underlay, byHand.Peers[0].Underlay = byHand.Self.Alternate, byHand.Peers[0].Alternate

	require.NoError(t, b.SetTopology(byHand))
	assert.Empty(t, problems(b))
}

func TestADeviceThatFloodsCannotReachAPeerWithItsMAC(t *testing.T) {
	byHand := topology(member(2))
	byHand.Peers[0].MAC = byHand.Self.MAC
	c := withDevice(&netlink.Vxlan{LinkAttrs: netlink.LinkAttrs{HardwareAddr: byHand.Self.MAC.HardwareAddr()}})
	c.NextHop = direct().NextHop // no MAC address, and thus no entries
	b, err := routed.New(c)
	require.NoError(t, err)

	require.NoError(t, b.SetTopology(byHand))
	assert.Equal(t, []string{"mac-collision node2 " + byHand.Self.MAC.String()}, problems(b))
}

func TestAnyDeviceWithoutAMACIsRefused(t *testing.T) {
	b, err := routed.New(withDevice(&netlink.Geneve{LinkAttrs: netlink.LinkAttrs{HardwareAddr: make([]byte, 6)}}))
	require.NoError(t, err)
	require.ErrorContains(t, b.SetTopology(topology()), "MAC address 00:00:00:00:00:00")
}

func TestIPv6NeedsItsMinimumMTU(t *testing.T) {
	c := withDevice(&netlink.Vxlan{})
	c.NextHop = func(overlay.Peer, netip.Prefix) (netip.Addr, overlay.MAC, error) {
		return netip.MustParseAddr("fe80::2"), overlay.MAC{2}, nil
	}
	onlyIPv4 := topology(member(2))
	onlyIPv4.Self.PodCIDRs = onlyIPv4.Self.PodCIDRs[:1]

	c.MTU = 1280
	b, err := routed.New(c)
	require.NoError(t, err)
	require.NoError(t, b.SetTopology(topology(member(2))))
	assert.Empty(t, problems(b))

	c.MTU = 1279
	b, err = routed.New(c)
	require.NoError(t, err)
	require.ErrorContains(t, b.SetTopology(topology()), "pod CIDR fd00:1::/64: IPv6 needs an MTU of 1280, but MTU=1279")
	require.NoError(t, b.SetTopology(onlyIPv4))
	assert.Equal(t, []string{"no-next-hop node2 10.1.2.0/24"}, problems(b), "an IPv6 gateway")
}

func TestPeersWithoutANextHopAreProblems(t *testing.T) {
	c := direct()
	usual := c.NextHop
	c.NextHop = func(peer overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error) {
		if peer.Name == "node2" && cidr.Addr().Is4() {
			return netip.Addr{}, overlay.MAC{}, errors.New("no key; start its agent")
		}
		return usual(peer, cidr)
	}
	c.Description.Problems = func() []overlay.Problem { return []overlay.Problem{{Kind: "own", Node: "n", Value: "v"}} }
	b, err := routed.New(c)
	require.NoError(t, err)
	onlyIPv4 := member(3)
	onlyIPv4.Addresses = onlyIPv4.Addresses[:1]
	require.NoError(t, b.SetTopology(topology(member(2), onlyIPv4, member(4))))
	require.Equal(t, []string{"own n v", "no-next-hop node2 10.1.2.0/24", "no-next-hop node3 fd00:3::/64"}, problems(b))
	require.NoError(t, b.SetTopology(topology(member(3))))
	require.Equal(t, []string{"own n v"}, problems(b))
}
