package netif_test

import (
	"errors"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/netif"
)

func (s space) exit(t *testing.T, to string) string {
	t.Helper()
	link, err := s.LinkTo(netip.MustParseAddr(to))
	require.NoError(t, err)
	return link.Name
}

func TestMoveRoutes(t *testing.T) {
	pod := twoNetworks(t)
	before, eth0 := pod.snapshot(t), pod.Named("eth0")
	for range 2 {
		require.NoError(t, eth0.MoveRoutes(0, 1000))
		routes, err := eth0.Routes()
		require.NoError(t, err)
		var moved []string
		for _, r := range routes {
			if !r.Dst.Addr().IsLinkLocalUnicast() {
				moved = append(moved, r.String())
			}
		}
		require.ElementsMatch(t, []string{
			"0.0.0.0/0 via 10.1.0.1 table 1000", "10.1.0.0/24 table 1000", "10.9.0.0/16 via 192.0.2.1 table 1000",
			"::/0 via fd00::1 table 1000", "fd00::/64 metric 256 table 1000",
		}, moved)
		require.Equal(t, []string{"net1", "net1"}, []string{pod.exit(t, "10.1.0.7"), pod.exit(t, "fd00::7")})
	}
	require.NoError(t, eth0.MoveRoutes(1000, 254))
	require.NoError(t, eth0.MoveRoutes(254, 0))
	require.Equal(t, before, pod.snapshot(t))
	require.ErrorContains(t, eth0.MoveRoutes(0, -1), "table -1 is not within")
}

func TestRules(t *testing.T) {
	pod := twoNetworks(t)
	before := pod.snapshot(t)
	p := netip.MustParsePrefix
	all := p("0.0.0.0/0")
	rules := map[string]netif.Rule{
		"10: from 0.0.0.0/0 lookup 254":                {Priority: 10, To: all, Table: 254},
		"10: from ::/0 iif lo oif x lookup 7":          {Priority: 10, From: p("::/0"), In: "lo", Out: "x", Table: 7},
		"5: to 10.9.0.0/16 lookup 1000":                {Priority: 5, From: all, To: p("10.9.0.0/16"), Table: 1000},
		"11: from fd00::2/128 to fd05::/64 lookup 254": {Priority: 11, From: p("fd00::2/128"), To: p("fd05::/64")},
		"12: from 0.0.0.0/0 fwmark 0x80 lookup 8":      {Priority: 12, From: all, Mark: 0x80, Table: 8},
		"13: from 0.0.0.0/0 fwmark 0x0/0xf lookup 999": {Priority: 13, From: all, Mask: 0xf, Table: 999},
	}
	for text, rule := range rules {
		require.Equal(t, text, rule.String())
		require.NoError(t, pod.AddRules(rule, rule))
	}
	has, err := pod.Rules()
	require.NoError(t, err)
	require.Len(t, has, len(rules)+5, "the kernel has three rules for IPv4 and two for IPv6")
	require.NoError(t, pod.Named("net1").AddRoutes(with(route("10.9.0.0/16", "10.2.0.1"), func(r *netif.Route) {
		r.Table = new(int)
		*r.Table = 1000
	})))
	require.Equal(t, "net1", pod.exit(t, "10.9.0.1"))
	require.NoError(t, pod.Named("net1").MoveRoutes(1000, 1001))
	require.Equal(t, "eth0", pod.exit(t, "10.9.0.1"))
	for text, rule := range rules {
		require.True(t, slices.ContainsFunc(has, rule.Equal), text)
		require.NoError(t, pod.DeleteRules(rule, rule))
	}
	after := pod.snapshot(t)
	require.Equal(t, before[len(before)-2], after[len(after)-2], "the line with the rules")

	good := netif.Rule{Priority: 20, From: p("10.1.0.0/24"), Table: 7}
	narrow := netlink.NewRule()
	narrow.Priority, narrow.Table, narrow.Dport = 21, 7, &netlink.RulePortRange{Start: 80, End: 80}
	require.NoError(t, pod.nl.AddRule(narrow, ""))
	wide := netif.Rule{Priority: 21, From: p("0.0.0.0/0"), Table: 7}
	for words, bad := range map[string]netif.Rule{
		"has no Priority":            {From: good.From},
		"neither From nor To":        {Priority: 1},
		"IP families":                {Priority: 1, From: good.From, To: p("::/0")},
		"write 10.1.0.0/24":          {Priority: 1, To: p("10.1.0.2/24")},
		`interface name "a/b"`:       {Priority: 1, From: good.From, In: "a/b"},
		"table -1":                   {Priority: 1, From: good.From, Table: -1},
		"give each its own priority": wide,
	} {
		require.ErrorContains(t, pod.AddRules(good, bad), words)
		require.Equal(t, after, pod.snapshot(t), words)
	}
	require.NoError(t, pod.DeleteRules(wide))
	require.ErrorContains(t, pod.nl.AddRule(narrow, ""), "exists", "the narrower rule stays")
}

func TestSysctl(t *testing.T) {
	s := newSpace(t)
	s.addLink(t, "eth0.7")
	for i, key := range []string{"net.ipv4.conf.eth0/7.arp_filter", "net/ipv4/conf/eth0.7/arp_filter"} {
		changed, err := s.SetSysctl(key, "1")
		require.NoError(t, err)
		require.Equal(t, i == 0, changed)
		value, err := s.Sysctl(key)
		require.NoError(t, err)
		require.Equal(t, "1", value)
	}
	for _, key := range []string{"kernel.ostype", "net/../kernel/ostype", "net.//.kernel.ostype", ""} {
		_, err := s.Sysctl(key)
		require.ErrorContains(t, err, "not a network setting", key)
	}
	_, err := s.SetSysctl("net.ipv4.none", "1")
	require.ErrorIs(t, err, errors.ErrUnsupported)
}
