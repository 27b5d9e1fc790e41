package repair

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
)

// The conflist defines whether the bridge is the gateway, and its address.
func TestWantedBridge(t *testing.T) {
	t.Parallel()
	podCIDRs := []netip.Prefix{netip.MustParsePrefix("10.1.0.0/24"), netip.MustParsePrefix("fd00:1::/64")}
	for conflist, want := range map[string]string{
		`{"plugins":[{"bridge":"cni0","isGateway":true}]}`: "10.1.0.1/24 fd00:1::1/64",
		`{"plugins":[{"bridge":"cni0","isDefaultGateway":true,"ipam":{"ranges":[
			[{"subnet":"10.1.0.0/24","gateway":"10.1.0.254"}],[{"subnet":"fd00:1::/64"}]]}}]}`: "10.1.0.254/24 fd00:1::1/64",
		`{"plugins":[{"bridge":"cni0","isGateway":true,
			"ipam":{"subnet":"10.1.0.0/24","gateway":"10.1.0.254"}}]}`: "10.1.0.254/24 fd00:1::1/64",

		`{"plugins":[{"type":"cnikit-bridge","isGateway":true}]}`:   "10.1.0.1/24 fd00:1::1/64",
		`{"plugins":[{"bridge":"cni0","isGateway":true,"vlan":7}]}`: "",
		`{"plugins":[{"bridge":"cni0"}]}`:                           "",
		`{"plugins":[{"bridge":"other","isGateway":true}]}`:         "",
		`{"plugins":[{"type":"ptp"}]}`:                              "",
	} {
		var got []string
		for _, g := range wantedBridge(pluginsOf([]byte(conflist)), "cni0", podCIDRs).gateways {
			got = append(got, g.String())
		}
		assert.Equal(t, want, strings.Join(got, " "), conflist)
	}
}

// If the plugin marks its ports, one without a mark belongs to another program, and keeps its MTU.
func TestPluginsThatMarkTheirPorts(t *testing.T) {
	t.Parallel()
	bridge, port := netif.Link{Index: 2, Alias: bridgeMark}, netif.Link{Name: "veth0", Master: 2}
	for conflist, isPod := range map[string]bool{
		`{"type": "cnikit-bridge"}`:                       false,
		`{"type": "cnikit-portmap-bridge"}`:               false,
		`{"type": "mynet-bridge", "readyFile": "/ready"}`: false,
		`{"type": "acme-bridge"}`:                         true,
		`{"type": "bridge", "readyFile": "/ready"}`:       true,
	} {
		k := NewKeeper(Config{Network: "pods", Bridge: "cni0"})
		k.SetConflist([]byte(conflist), nil)
		store := mtuStore{"cni0", "pods", &k.marksPorts, nil}
		assert.Equal(t, isPod, store.isPod(port, bridge), conflist)
		assert.True(t, store.isPod(port, netif.Link{Index: 2}), "%s has not made the bridge", conflist)
	}
}

// A port that joins the bridge again keeps the settings that isolate its pod.
func TestWantedPorts(t *testing.T) {
	t.Parallel()
	for plugin, want := range map[string]*netif.PortOptions{
		`{"bridge": "cni0", "hairpinMode": true, "portIsolation": true}`: {Hairpin: true, Isolated: true},
		`{"bridge": "cni0"}`:                           {},
		`{"bridge": "cni0", "vlan": 7}`:                nil,
		`{"bridge": "cni0", "vlanTrunk": [{"id": 7}]}`: nil,
		`{"bridge": "cni0"}, {"bridge": "br1"}`:        nil,
	} {
		plugins := pluginsOf([]byte(`{"plugins": [` + plugin + `]}`))
		require.Equal(t, want, wantedBridge(plugins, "cni0", nil).ports, plugin)
	}
}
