package ifconfig_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

func ip(address, gateway string) cni.IP {
	return cni.IP{Address: netip.MustParsePrefix(address), Gateway: netip.MustParseAddr(gateway)}
}

func TestRoutesGetTheGatewayThatTheyLeaveOut(t *testing.T) {
	link := 253
	ips := []cni.IP{ip("10.1.0.5/24", "10.1.0.1"), ip("fd00::5/64", "fd00::1"), ip("10.2.0.5/24", "10.2.0.1")}
	for _, c := range []struct {
		route cni.Route
		ips   []cni.IP
		want  string
	}{
		{cni.Route{Dst: netip.MustParsePrefix("192.0.2.0/24")}, ips, "192.0.2.0/24 via 10.1.0.1"},
		{cni.Route{Dst: netip.MustParsePrefix("2001:db8::/32")}, ips, "2001:db8::/32 via fd00::1"},
		{
			cni.Route{Dst: netip.MustParsePrefix("192.0.2.0/24"), GW: netip.MustParseAddr("10.2.0.9"), MTU: 1400, Priority: 7},
			ips, "192.0.2.0/24 via 10.2.0.9 mtu 1400 metric 7",
		},
		{cni.Route{Dst: netip.MustParsePrefix("192.0.2.0/24"), Scope: &link}, ips, "192.0.2.0/24"},
		{cni.Route{Dst: netip.MustParsePrefix("10.2.0.0/24")}, ips, "10.2.0.0/24"}, // the subnet of an address
		{cni.Route{Dst: netip.MustParsePrefix("10.2.0.0/16")}, ips, "10.2.0.0/16 via 10.1.0.1"},
		{cni.Route{Dst: netip.MustParsePrefix("10.2.0.1/32")}, ips, "10.2.0.1/32"}, // a gateway
		{cni.Route{Dst: netip.MustParsePrefix("2001:db8::/32")}, ips[:1], "2001:db8::/32"},
	} {
		routes := ifconfig.Routes(&cni.Result{IPs: c.ips, Routes: []cni.Route{c.route}})
		require.Len(t, routes, 1)
		require.Equal(t, c.want, routes[0].String())
	}
}

func TestApplyRefusesARouteWithSeveralGateways(t *testing.T) {
	pod := newSpace(t).Namespace
	link, _, err := pod.CreateVeth(netif.Veth{Name: "eth0", Peer: "peer"}, pod)
	require.NoError(t, err)
	result, err := cni.ParseResult([]byte(`{"cniVersion": "1.1.0", "ips": [{"address": "10.1.0.5/24"}],
		"routes": [{"dst": "10.5.0.0/16", "gws": ["10.1.0.1", "10.1.0.2"]}]}`), "1.1.0")
	require.NoError(t, err)

	var invalid *netif.InvalidRoute
	require.ErrorAs(t, ifconfig.Apply(pod.On(link), result), &invalid)
	require.Equal(t, "gws", invalid.Key)
	require.NoError(t, pod.On(link).DeleteRoutes(ifconfig.Routes(result)...))
}

func TestApply(t *testing.T) {
	pod := newSpace(t).Namespace
	result := &cni.Result{
		IPs: []cni.IP{ip("10.1.0.5/24", "10.1.0.1")}, Routes: []cni.Route{{Dst: netip.MustParsePrefix("0.0.0.0/0")}},
	}
	for _, name := range []string{"eth0", "eth1"} { // the second has a default route, too
		link, _, err := pod.CreateVeth(netif.Veth{Name: name, Peer: name + "x"}, pod)
		require.NoError(t, err)
		require.NoError(t, ifconfig.Apply(pod.On(link), result))
		addrs, err := pod.Named(name).Addresses()
		require.NoError(t, err)
		require.Contains(t, addrs, result.IPs[0].Address)
		routes, err := pod.Named(name).Routes()
		require.NoError(t, err)
		require.Contains(t, routes[0].String()+routes[len(routes)-1].String(), "0.0.0.0/0 via 10.1.0.1")
	}
}
