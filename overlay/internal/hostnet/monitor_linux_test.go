package hostnet

import (
	"context"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
)

func peer(name, address, pods string) overlay.Peer {
	return overlay.Peer{
		Name: name, Underlay: netip.MustParseAddr(address), PodCIDRs: []netip.Prefix{netip.MustParsePrefix(pods)},
	}
}

// newMonitor returns the node a, which has the peer b, the tunnel tun0 and the pods' bridge cni0.
func newMonitor(t *testing.T) (*rig.Host, *RouteMonitor) {
	h := rig.NewHost(t)
	h.Bridge("eth0", "192.0.2.1/24")
	h.Bridge("tun0")
	h.Bridge("vpn0")
	h.Bridge("cni0", "10.1.1.1/24")
	m := &RouteMonitor{Device: "tun0", Bridge: "cni0", NetNS: h.Path()}
	self := peer("a", "192.0.2.1", "10.1.1.0/24")
	m.Update(&self, overlay.Change{Added: []overlay.Peer{peer("b", "192.0.2.2", "10.1.2.0/24")}})
	return h, m
}

func briefs(m *RouteMonitor) (all string) {
	for _, f := range m.Findings() {
		all += f.Code + " " + f.Subject
	}
	return all
}

func TestMonitorTellsForeignRoutesFromTheBackends(t *testing.T) {
	const (
		tunnel, direct = "10.1.2.0/24 dev tun0 metric 9", "10.1.2.0/24 via 192.0.2.2 metric 9"
		router         = "10.1.2.0/24 via 192.0.2.9 proto 99"
	)
	for name, k := range map[string]struct {
		routes []string
		want   string
	}{
		"tunnel":            {[]string{tunnel, "10.1.2.7 dev tun0", "10.1.2.0/24 dev vpn0 metric 10"}, ""},
		"direct":            {[]string{direct, "10.1.2.7 via 192.0.2.2", "10.0.0.0/8 dev vpn0"}, ""},
		"through a router":  {[]string{router, "10.1.2.7 via 192.0.2.9", "10.1.2.8 dev vpn0 proto 99"}, ""},
		"own table":         {[]string{"10.1.2.0/24 via 192.0.2.9 table 52"}, ""},
		"tunnel in a table": {[]string{tunnel, "10.1.0.0/16 dev tun0 table 52"}, ""},
		"own pods":          {[]string{"blackhole 10.1.1.0/24 metric 1", "10.1.1.0/25 dev cni0", "10.1.1.7 dev vpn0"}, ""},

		"another overlay":   {[]string{tunnel, "10.1.2.0/24 via 192.0.2.9"}, "duplicate-route 10.1.2.0/24"},
		"beside a summary":  {[]string{"10.1.0.0/16 dev tun0", "10.1.2.0/24 dev vpn0"}, "conflicting-route 10.1.2.0/24"},
		"more specific":     {[]string{router, "blackhole 10.1.2.0/25"}, "conflicting-route 10.1.2.0/25"},
		"block of own pods": {[]string{"blackhole 10.1.1.0/26"}, "conflicting-route 10.1.1.0/26"},
		"table of a VPN":    {[]string{direct, "10.0.0.0/8 dev vpn0 table 52"}, "policy-route 10.0.0.0/8"},
	} {
		t.Run(name, func(t *testing.T) {
			h, m := newMonitor(t)
			commands := []string{"rule add lookup 52 pref 5270"}
			for _, route := range k.routes {
				commands = append(commands, "route add "+route)
			}
			h.IP(commands...)
			require.NoError(t, m.Scan())
			assert.Equal(t, k.want, briefs(m))
		})
	}
}

func TestMonitorFollowsEvents(t *testing.T) {
	h, m := newMonitor(t)
	h.IP("route add 10.1.2.0/24 via 192.0.2.2", "route add 10.1.2.0/25 dev vpn0")
	changes := make(chan string, 3)
	rig.Background(t, func(ctx context.Context) error { return m.Run(ctx, func() { changes <- briefs(m) }) })
	assert.Equal(t, "conflicting-route 10.1.2.0/25", <-changes)
	h.IP("link del vpn0")
	assert.Empty(t, <-changes)
	h.IP("route add blackhole 10.1.2.7")
	assert.Equal(t, "conflicting-route 10.1.2.7/32", <-changes)
}

func TestTheBackendsWritesAndPodsDoNotCostADump(t *testing.T) {
	h, m := newMonitor(t)
	h.IP("route add 10.1.2.0/24 via 192.0.2.2 proto 99")
	require.NoError(t, m.Scan())
	m.Update(nil, overlay.Change{Added: []overlay.Peer{peer("c", "192.0.2.3", "10.1.3.0/24")}})
	needsScan := func(dst, link string, protocol int) bool {
		return m.needsScan(nl.Event{
			Kind: nl.RouteEvent, Dst: netip.MustParsePrefix(dst), Link: h.Link(link).Attrs().Index, Protocol: protocol,
		})
	}
	assert.False(t, needsScan("10.1.3.0/24", "eth0", 99), "like the backend's routes")
	assert.False(t, needsScan("10.1.3.0/24", "tun0", 3), "over its device")
	assert.False(t, needsScan("10.1.1.7/32", "vpn0", 3), "to a pod of this node")
	assert.True(t, needsScan("10.1.3.0/24", "eth0", 3))
}

func TestARouteViaThePeerIsOursOnlyOnADirectPath(t *testing.T) {
	for table, want := range map[string]string{"main": "duplicate-route", "52": "policy-route"} {
		h, m := newMonitor(t)
		h.IP("rule add lookup 52 pref 5270", "route add 10.1.2.0/24 dev tun0 proto 201 metric 201",
			"route add 10.1.2.0/24 via 192.0.2.2 proto 120 metric 120 table "+table)
		require.NoError(t, m.Scan())
		assert.Equal(t, want+" 10.1.2.0/24", briefs(m))

		b := peer("b", "192.0.2.2", "10.1.2.0/24")
		b.Path = overlay.Direct
		m.Update(nil, overlay.Change{Added: []overlay.Peer{b}})
		require.NoError(t, m.Scan())
		assert.Empty(t, briefs(m))
	}
}
