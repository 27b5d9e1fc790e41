package overlay_test

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
)

func at(n overlay.Node, addresses ...string) overlay.Node {
	n.Addresses = addresses
	return n
}

func TestAddressPolicy(t *testing.T) {
	n := at(good()[0], "fe80::1", "2001:db8::9%eth0", "2001:db8::1", "10.0.2.15", "192.0.2.1", "fd99::1")
	for want, policy := range map[string]overlay.AddressPolicy{
		"10.0.2.15 2001:db8::1":  {},
		"2001:db8::1 10.0.2.15":  {Family: overlay.PreferIPv6},
		"10.0.2.15 invalid IP":   {Family: overlay.OnlyIPv4},
		"2001:db8::1 invalid IP": {Family: overlay.OnlyIPv6},
		"192.0.2.1 fd99::1":      {Within: prefixes("192.0.2.0/24", "10.0.0.0/8", "fd00::/8")},
		"fd99::1 invalid IP":     {Within: prefixes("fd00::/8")},
	} {
		self := overlay.Plan([]overlay.Node{n}, onA, overlay.Policy{Address: &policy}).Self
		require.Equal(t, want, fmt.Sprint(self.Underlay, self.Alternate))
	}
	got := overlay.Plan([]overlay.Node{n}, onA,
		overlay.Policy{Address: &overlay.AddressPolicy{Family: overlay.OnlyIPv4, Within: prefixes("fd00::/8")}})
	require.Nil(t, got.Self)
	require.Contains(t, got.String(), "do not contain an IPv4 unicast address in [fd00::/8]")
}

func TestNodesOfDifferentFamilies(t *testing.T) {
	nodes := []overlay.Node{at(good()[0], "192.0.2.1", "2001:db8::1"), at(good()[1], "2001:db8::2")}
	for name, reason := range map[string]string{
		"a": "family that they all have", "b": "prefer IPv6",
	} {
		got := overlay.Plan(nodes, overlay.Local{NodeName: name}, overlay.Policy{})
		require.Empty(t, got.Peers)
		require.Contains(t, got.String(), reason)
		got = overlay.Plan(nodes, overlay.Local{NodeName: name},
			overlay.Policy{Address: &overlay.AddressPolicy{Family: overlay.PreferIPv6}})
		require.Len(t, got.Peers, 1)
		require.Empty(t, got.Problems)
	}
}

func TestABadAlternateAddressDoesNotCostTheNode(t *testing.T) {
	for address, want := range map[string][]string{
		"2001:db8::1": {overlay.DuplicateAddress}, "fd00:1:1::7": {overlay.AddressInPods}, "fd00:1:2::7": nil,
	} {
		got := overlay.Plan([]overlay.Node{at(good()[0], "192.0.2.1", "2001:db8::1"), at(good()[1], "192.0.2.2", address)},
			onA, overlay.Policy{})
		require.Equal(t, overlay.Plan(good()[:2], onA, overlay.Policy{}).Peers, got.Peers)
		require.Equal(t, want, kinds(got))
	}
}

func TestPathPolicy(t *testing.T) {
	local := overlay.Local{NodeName: "a", OnLink: prefixes("192.0.2.2/32")}
	for want, policy := range map[string]overlay.Policy{
		"tunnel tunnel": {}, "direct tunnel": {DirectOnLink: true}, "direct direct": {AlwaysDirect: true},
	} {
		peers := overlay.Plan(good(), local, policy).Peers
		require.Equal(t, want, fmt.Sprint(peers[0].Path, peers[1].Path))
	}
	local.OffLink = []netip.Addr{netip.MustParseAddr("192.0.2.1")}
	require.Equal(t, overlay.Tunnel, overlay.Plan(good(), local, overlay.Policy{AlwaysDirect: true}).Peers[0].Path)
}

func TestAdvertisedParameters(t *testing.T) {
	for _, tc := range []struct{ text, used, problem string }{
		{" mtu=1400, port=8472,vni=7,", "port=8472,vni=7,mtu=1400", ""},
		{"port=65536,vni=7", "vni=7", "port is not valid; write a number from 1 to 65535"},
		{"mtu=1", "", "from 576"},
		{"port=1,port=2", "port=1", "port is given twice"},
		{"cipher=x,port=1", "port=1", `key "cipher" is not known`},
	} {
		nodes := good()
		nodes[1].Tunnel = tc.text
		got := overlay.Plan(nodes, onA, overlay.Policy{})
		require.Equal(t, tc.used, got.Peers[0].Tunnel.String())
		require.Len(t, got.Problems, min(len(tc.problem), 1))
		require.Contains(t, got.String(), tc.problem)
	}
}
