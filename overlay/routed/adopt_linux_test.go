package routed_test

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/routed"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// The tests of package vxlan move a whole network to this backend, under traffic.

// vxlanWith returns a VXLAN backend whose configuration is changed by adjust.
func vxlanWith(t *testing.T, adjust func(*routed.Config)) overlay.Backend {
	c := routed.Config{
		Name: "mynet", RouteProtocol: mark, Overhead: 50,
		Description: overlay.Description{Device: "mynet0", DeviceKind: "vxlan", Packets: overlay.Packets{Port: 4790}},
		Device: func(self overlay.Peer) netlink.Link {
			return &netlink.Vxlan{LinkAttrs: netlink.LinkAttrs{HardwareAddr: self.MAC[:]}, VxlanId: 7, Port: 4790}
		},
		NextHop: func(peer overlay.Peer, cidr netip.Prefix) (netip.Addr, overlay.MAC, error) {
			return cidr.Addr(), peer.MAC, nil
		},
	}
	adjust(&c)

	b, err := routed.New(c)
	require.NoError(t, err)
	return b
}

func adoptAny(c *routed.Config) { c.Adopt = func(netlink.Link) bool { return true } }

// refusal waits until the device fails, and returns the reason.
func (h host) refusal(engine *reconcile.Engine) (found reconcile.Finding) {
	h.Helper()
	h.eventually(func(c *assert.CollectT) {
		failing := engine.Status().Targets[0].Failing
		assert.True(c, len(failing) > 0 && errors.As(failing[0], &found))
	})
	return found
}

func (h host) bridge(args string) string {
	h.Helper()
	out, err := h.ns.Command(h.Context(), cnitest.Tool(h.T, "bridge"), strings.Fields(args)...).CombinedOutput()
	require.NoError(h, err, "%s", out)
	return string(out)
}

func (h host) addresses() string {
	return strings.Join(strings.Fields(h.ip("-brief addr show dev mynet0 scope global"))[2:], " ")
}

func TestAnAdoptedDeviceKeepsWhatTheBackendDoesNotOwn(t *testing.T) {
	h := newHost(t)
	for _, command := range []string{
		"link add mynet0 address " + overlay.TunnelMAC("1").String() + " type vxlan id 7 dstport 4790",
		"link set mynet0 up",
		"addr add 10.1.1.0/16 dev mynet0", "addr add fd00:1::/16 dev mynet0 nodad", "addr add 203.0.113.1/24 dev mynet0",
		"neigh add 10.1.9.0 lladdr 02:00:00:00:00:09 dev mynet0",
		"route add default via 10.1.2.0 dev mynet0 table 700", "-6 route add default via fd00:2:: dev mynet0 table 700",
	} {
		h.ip(command)
	}
	h.bridge("fdb append 00:00:00:00:00:00 dev mynet0 dst 192.0.2.8")
	h.bridge("fdb add 02:00:00:00:00:09 dev mynet0 dst 192.0.2.9")
	kept := func() string {
		index, _, _ := strings.Cut(h.ip("link show mynet0"), ":")
		return index + h.ip("-4 route show table 700") + h.ip("-6 route show table 700")
	}
	before := kept()

	for range 2 { // the second start finds its own device
		engine, stop := h.run(vxlanWith(t, adoptAny), member(2))
		h.converge(engine)
		plan, err := engine.Plan(t.Context())
		require.NoError(t, err)
		stop()

		assert.True(t, plan.Empty(), plan)
		assert.Equal(t, before, kept())
		assert.Equal(t, "10.1.1.0/16 fd00:1::/16", h.addresses())
		assert.NotContains(t, h.ip("neigh show dev mynet0"), "10.1.9.0")
		assert.NotContains(t, h.bridge("fdb show dev mynet0"), "192.0.2.9")
		assert.Contains(t, h.bridge("fdb show dev mynet0"), "192.0.2.8", "an entry for flooding")
		assert.Contains(t, h.ip("route"), "10.1.2.0/24 via 10.1.2.0 dev mynet0")
	}
}

// Projects without pods have routes in other tables, whose gateways are the peers' tunnel IPs.
func TestATunnelIPCanBeTheGatewayOfOtherRoutes(t *testing.T) {
	builtIn, err := vxlan.New(vxlan.Config{RouteProtocol: mark, Device: "mynet0"})
	require.NoError(t, err)
	hosts := func(n int) []netip.Prefix {
		return []netip.Prefix{
			netip.MustParsePrefix(fmt.Sprintf("172.31.0.%d/32", n)), netip.MustParsePrefix(fmt.Sprintf("fd00:77::%d/128", n)),
		}
	}

	for _, b := range []overlay.Backend{tunnel(t, 7), builtIn} {
		t.Run(b.Name(), func(t *testing.T) {
			h, byHand := newHost(t), topology(member(2))
			byHand.Self.PodCIDRs, byHand.Peers[0].PodCIDRs = hosts(1), hosts(2)
			engine, _ := h.run(b)
			require.NoError(t, b.SetTopology(byHand))
			h.converge(engine)

			h.ip("-4 route add default via 172.31.0.2 table 700")
			h.ip("-6 route add default via fd00:77::2 table 700")
			plan, err := engine.Plan(t.Context())
			require.NoError(t, err)
			assert.True(t, plan.Empty(), plan)

			byHand.Peers = nil
			require.NoError(t, b.SetTopology(byHand))
			h.converge(engine)
			assert.NotRegexp(t, `172.31.0.2|fd00:77::2`, h.ip("-4 route")+h.ip("-6 route"))
		})
	}
}

func TestAMaskedAddressGoesWithItsTunnelIP(t *testing.T) {
	h, b := newHost(t), vxlanWith(t, adoptAny)
	h.ip("link add mynet0 type vxlan id 7 dstport 4790")
	h.ip("addr add 10.1.1.0/16 dev mynet0")
	h.ip("addr add fd00:1::/16 dev mynet0") // tentative
	engine, _ := h.run(b)
	h.converge(engine)
	require.Equal(t, "10.1.1.0/16 fd00:1::/16", h.addresses())

	moved := topology()
	moved.Self.PodCIDRs = topology(member(2)).Peers[0].PodCIDRs
	require.NoError(t, b.SetTopology(moved))
	h.converge(engine)
	require.Equal(t, "10.1.2.0/32 fd00:2::/128", h.addresses())
}

func TestWithoutAdoptAMaskedAddressIsReplaced(t *testing.T) {
	h := newHost(t)
	engine, _ := h.run(tunnel(t, 7))
	h.converge(engine)

	h.ip("addr add 10.1.1.0/16 dev mynet0")
	engine.Trigger()
	h.converge(engine)
	require.Equal(t, "10.1.1.0/32 fd00:1::/128", h.addresses())
}

func TestADeviceWithAnotherNameIsNamed(t *testing.T) {
	h := newHost(t)
	h.ip("link add old0 address " + overlay.TunnelMAC("1").String() + " type vxlan id 7 dstport 4790")
	engine, _ := h.run(vxlanWith(t, adoptAny))

	found := h.refusal(engine)
	assert.Equal(t, "vni-taken", found.Code)
	assert.Contains(t, found.Fix, "the device name old0")
}

func TestALinkThatIsNotAdoptedStays(t *testing.T) {
	const usual = "vxlan id 7 dstport 4790"
	for _, k := range []struct {
		reason, kind, alias string
		decline             bool
	}{
		{reason: "Config.Adopt has declined it", kind: usual, decline: true},
		{reason: `the alias "theirs"`, kind: usual, alias: "theirs"},
		{reason: "the kind bridge instead of vxlan", kind: "bridge"},
		{reason: "VxlanId 8 instead of 7", kind: "vxlan id 8 dstport 4790"},
		{reason: "Port 4789 instead of 4790", kind: "vxlan id 7 dstport 4789"},
		{reason: "GBP true instead of false", kind: usual + " gbp"},
		{reason: "FlowBased true instead of false", kind: "vxlan external dstport 4790"},
	} {
		t.Run(k.reason, func(t *testing.T) {
			h := newHost(t)
			b := vxlanWith(t, func(c *routed.Config) { c.Adopt = func(netlink.Link) bool { return !k.decline } })
			h.ip("link add mynet0 type " + k.kind)
			h.ip("addr add 203.0.113.1/24 dev mynet0")
			if k.alias != "" {
				h.ip("link set mynet0 alias " + k.alias)
			}
			before := h.ip("-d addr show mynet0")

			engine, stop := h.run(b, member(2))
			found := h.refusal(engine)
			assert.Equal(t, "device-taken", found.Code)
			assert.Contains(t, found.Message, k.reason)

			stop()
			h.cleanUp(b)
			assert.Equal(t, before, h.ip("-d addr show mynet0"))
		})
	}
}
