package nl_test

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestAddressesAreWrittenAsByTheLibrary(t *testing.T) {
	testenv.Kernel(t, testenv.Veth)
	for name, addr := range map[string]netlink.Addr{
		"subnet":             {IPNet: cidr("10.1.0.77/22")},
		"all":                {IPNet: cidr("10.1.0.1/0")},
		"smallest broadcast": {IPNet: cidr("10.1.0.1/30")},
		"two hosts":          {IPNet: cidr("10.1.0.0/31")},
		"one host":           {IPNet: cidr("10.1.0.0/32"), Scope: unix.RT_SCOPE_LINK},
		"broadcast":          {IPNet: cidr("10.1.0.1/24"), Broadcast: net.ParseIP("10.1.0.9").To4(), Label: "a:1"},
		"peer":               {IPNet: cidr("10.1.0.1/32"), Peer: cidr("10.2.0.1/32")},
		"high flag":          {IPNet: cidr("10.1.0.1/24"), Flags: unix.IFA_F_NOPREFIXROUTE},
		"IPv6":               {IPNet: cidr("fd00::1/64"), Flags: unix.IFA_F_NODAD},
		"IPv6 with times": {
			IPNet: cidr("fd00::1/64"), Flags: unix.IFA_F_NODAD | unix.IFA_F_NOPREFIXROUTE, ValidLft: 25_000, PreferedLft: 15_000,
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := open(t)
			require.NoError(t, c.AddLink(&netlink.Veth{LinkAttrs: attrs("a"), PeerName: "b"}))
			link, err := c.Link("a")
			require.NoError(t, err)
			present := func() []netlink.Addr {
				all, err := c.Addrs(link, netlink.FAMILY_ALL)
				require.NoError(t, err)
				for i := range all { // the times run down
					all[i].ValidLft, all[i].PreferedLft = all[i].ValidLft/10_000, all[i].PreferedLft/10_000
				}
				return all
			}
			theirs := addr // the library changes it
			require.NoError(t, c.NS().Do(func() error { return netlink.AddrAdd(link, &theirs) }))
			want := present()
			require.Len(t, want, 1)
			for _, add := range []func(netlink.Link, *netlink.Addr) error{c.AddAddr, c.ReplaceAddr} {
				require.NoError(t, c.DelAddr(link, &addr))
				require.Empty(t, present())
				require.NoError(t, add(link, &addr))
				require.Equal(t, want, present())
			}
		})
	}
}

func TestAnEmptyAddressIsRefused(t *testing.T) {
	require.Error(t, open(t).AddAddr(byName("lo"), &netlink.Addr{IPNet: &net.IPNet{}}))
}

func TestMissingLocalRouteIsFound(t *testing.T) {
	c := open(t)
	lo, err := c.Link("lo")
	require.NoError(t, err)
	addr := cidr("fd00::1/128")
	require.NoError(t, c.NS().Do(func() error { return netlink.LinkSetUp(lo) }))
	require.NoError(t, c.AddAddr(lo, &netlink.Addr{IPNet: addr, Flags: unix.IFA_F_NODAD}))

	require.NoError(t, c.AwaitLocalRoutes())
	missing, err := nl.MissesLocalRoute(c)
	require.NoError(t, err)
	require.False(t, missing)

	local := netlink.Route{Dst: addr, LinkIndex: lo.Attrs().Index, Table: unix.RT_TABLE_LOCAL, Type: unix.RTN_LOCAL}
	require.NoError(t, c.NS().Do(func() error { return netlink.RouteDel(&local) }))
	missing, err = nl.MissesLocalRoute(c)
	require.NoError(t, err)
	require.True(t, missing)
}
