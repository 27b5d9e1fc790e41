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
	d, _ := overlay.Describe(b)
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
		"MTU=1279":                  func(c *routed.Config) { c.Device, c.MTU = device, 1279 },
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
