package netif_test

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
)

// Each read of a kernel table allocates for every entry, so the allocations show a read for each item.
func TestTablesAreReadOnce(t *testing.T) {
	routes := func(dst, gateway string) func(*testing.T, space, int) {
		return func(t *testing.T, pod space, n int) {
			all := make([]netif.Route, n)
			for i := range all {
				all[i] = route(fmt.Sprintf(dst, i), gateway)
			}

			eth0 := pod.Named("eth0")
			require.NoError(t, eth0.AddRoutes(append(all, all...)...))
			require.NoError(t, eth0.AddRoutes(all...))
			require.NoError(t, eth0.DeleteRoutes(all...))
		}
	}
	rules := func(t *testing.T, pod space, n int) {
		all := make([]netif.Rule, n)
		for i := range all {
			all[i] = netif.Rule{Priority: 100, Table: 7, To: netip.MustParsePrefix(fmt.Sprintf("100.64.%d.0/24", i))}
		}

		require.NoError(t, pod.AddRules(append(all, all...)...))
		require.NoError(t, pod.DeleteRules(append(all, all...)...))
	}

	for name, change := range map[string]func(*testing.T, space, int){
		"IPv4 routes": routes("100.64.%d.0/24", "10.1.0.1"),
		"IPv6 routes": routes("2001:db8:%x::/64", "fd00::1"),
		"rules":       rules,
	} {
		t.Run(name, func(t *testing.T) {
			pod := routed(t)
			allocations := func(n int) float64 { return testing.AllocsPerRun(1, func() { change(t, pod, n) }) }
			require.Less(t, allocations(200), 15*allocations(20))
		})
	}
}

func TestConflictWithinOneCall(t *testing.T) {
	pod := routed(t)
	for _, pair := range [][]netif.Route{
		{route("100.64.0.0/24", "10.1.0.1"), route("100.64.0.0/24", "10.1.0.3")},
		{route("2001:db8::/64", "fd00::1"), route("2001:db8::/64", "fd00::3")},
	} {
		var conflict *netif.RouteConflict
		require.ErrorAs(t, pod.Named("eth0").AddRoutes(pair[0], pair[0], pair[1]), &conflict)
		require.Equal(t, netif.RouteConflict{Route: pair[1], Has: pair[0], Link: "eth0"}, *conflict)
		require.Nil(t, via(t, pod, pair[0].Dst.String(), 0))
	}

	before, err := pod.Rules()
	require.NoError(t, err)
	wide := netif.Rule{Priority: 100, From: netip.MustParsePrefix("0.0.0.0/0")}
	narrow := netif.Rule{Priority: 100, From: parse("10.1.0.2/32")[0], To: parse("10.0.0.0/8")[0]}
	require.ErrorContains(t, pod.AddRules(narrow, wide), "narrower rule")

	after, err := pod.Rules()
	require.NoError(t, err)
	require.Equal(t, before, after)

	require.NoError(t, pod.AddRules(wide, narrow))
	require.NoError(t, pod.DeleteRules(narrow, wide))
}
