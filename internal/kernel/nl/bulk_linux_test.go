package nl_test

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// bulk returns a namespace with a VXLAN device.
func bulk(t *testing.T) (c *nl.Conn, b *nl.Bulk, link int) {
	testenv.Kernel(t, testenv.VXLAN)
	c = still(t)
	vx := &netlink.Vxlan{LinkAttrs: attrs("vx"), VxlanId: 7, Port: 4789}
	require.NoError(t, errors.Join(c.AddLink(vx), c.SetUp(vx), c.SetUp(byName("lo"))))
	b, err := nl.OpenBulk(c.NS())
	require.NoError(t, err)
	t.Cleanup(b.Close)
	return c, b, vx.Index
}

func TestBulkReportsEachResult(t *testing.T) {
	_, b, link := bulk(t)
	var all, accepted, read []nl.Route
	for i := range 1000 {
		at := netip.AddrFrom4([4]byte{10, byte(i >> 8), byte(i), 0})
		r := nl.Route{
			Dst: netip.PrefixFrom(at, 24), Gateway: at, Link: link, OnLink: i%7 != 0, Metric: i, MTU: i % 2 * 1300,
			Protocol: 9, Table: 254, Type: 1,
		}
		all = append(all, r)
		if r.OnLink {
			accepted = append(accepted, r)
		}
	}
	for i, err := range b.WriteRoutes(nl.Add, all) {
		require.Equal(t, all[i].OnLink, err == nil, err)
		if err != nil {
			require.ErrorContains(t, err, "add route "+all[i].Dst.String())
			require.ErrorContains(t, err, "Nexthop has invalid gateway")
		}
	}
	for _, err := range b.WriteRoutes(nl.Add, accepted) {
		require.ErrorIs(t, err, nl.ErrExists)
	}
	require.NoError(t, b.EachRoute(unix.AF_INET, 254, func(r *nl.Route) { read = append(read, *r) }))
	require.Equal(t, accepted, read)
	require.Less(t, testing.AllocsPerRun(1, func() { _ = b.EachRoute(unix.AF_INET, 254, func(*nl.Route) {}) }), 100.0)
	require.NoError(t, errors.Join(b.WriteRoutes(nl.Delete, all)...), "some are absent")
	for _, table := range []int{254, 7777} {
		require.NoError(t, b.EachRoute(unix.AF_INET, table, func(r *nl.Route) { t.Error(r) }))
	}
	b.Close()
	require.ErrorIs(t, b.WriteRoutes(nl.Add, all)[999], fs.ErrClosed)
	require.ErrorIs(t, b.EachNeighbor(0, link, nil), fs.ErrClosed)
}

func TestBriefRoutesHaveTheirNextHops(t *testing.T) {
	c, _, link := bulk(t)
	own, err := netlink.ParseAddr("192.0.2.1/24")
	require.NoError(t, err)
	_, dst, _ := net.ParseCIDR("198.51.100.0/24")
	hops := []*netlink.NexthopInfo{
		{LinkIndex: link, Gw: net.IP{192, 0, 2, 2}}, {LinkIndex: link, Gw: net.IP{192, 0, 2, 3}},
	}
	require.NoError(t, c.AddAddr(byName("vx"), own))
	require.NoError(t, c.AddRoute(&netlink.Route{Dst: dst, MultiPath: hops}))

	gateways := map[string]string{}
	require.NoError(t, c.EachMainRoute(func(r *nl.Route) { gateways[r.Dst.String()] = fmt.Sprint(r.PathGateways) }))
	require.Equal(t, map[string]string{"192.0.2.0/24": "[]", "198.51.100.0/24": "[192.0.2.2 192.0.2.3]"}, gateways)

	found, err := c.BriefRouteTo(netip.MustParseAddr("198.51.100.7"))
	require.NoError(t, err)
	require.Equal(t, []any{unix.RTN_UNICAST, link, "192.0.2.1"}, []any{found.Type, found.Link, found.Src.String()})

	found, err = c.BriefRouteTo(netip.MustParseAddr("192.0.2.1"))
	require.NoError(t, err)
	require.Equal(t, unix.RTN_LOCAL, found.Type)

	for _, unroutable := range []netip.Addr{netip.MustParseAddr("203.0.113.1"), {}} {
		_, err = c.BriefRouteTo(unroutable)
		require.ErrorIs(t, err, nl.ErrNotFound, unroutable)
	}
}

// The foreign event follows more own events than one Receive reads.
func TestBulkHidesOnlyItsOwnEvents(t *testing.T) {
	testenv.RealRoot(t) // only real root gets a queue for so many events
	c, b, link := bulk(t)
	s, err := b.Subscribe(c.NS(), nl.NeighEvent, nl.RouteEvent)
	require.NoError(t, err)
	defer s.Close()
	var all []nl.Neighbor
	for i := range 2200 {
		hi, lo := byte(i>>8), byte(i)
		all = append(all, nl.Neighbor{
			Link: link, IP: netip.AddrFrom4([4]byte{10, 0, hi, lo}), MAC: [6]byte{2, hi, lo},
			State: unix.NUD_PERMANENT, Forwarding: i%2 == 0,
		})
	}
	foreign := &netlink.Neigh{LinkIndex: link, IP: all[0].IP.AsSlice(), HardwareAddr: all[0].MAC[:]}
	for _, op := range []nl.Op{nl.Set, nl.Delete} {
		require.NoError(t, errors.Join(b.WriteNeighbors(op, all)...))
		require.NoError(t, b.WriteRoutes(op, []nl.Route{{Dst: netip.MustParsePrefix("10.9.0.0/24"), Link: link}})[0])
		undo := map[nl.Op]func(*netlink.Neigh) error{nl.Set: c.DelFDB, nl.Delete: c.SetFDB}[op]
		require.NoError(t, undo(foreign))
		require.Equal(t, []nl.Event{{Kind: nl.NeighEvent, Link: link, Gone: op == nl.Set}}, receive(t, s))
	}
}
