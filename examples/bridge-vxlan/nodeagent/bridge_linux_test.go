package nodeagent

import (
	"errors"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
)

// locked runs a function while the agent cannot repair the bridge. It first waits until a running repair ends.
func (h *host) locked(t *testing.T, fn func()) {
	t.Helper()
	ns, err := netif.Open(h.ns.Path())
	require.NoError(t, err)
	defer ns.Close()
	unlock, err := ns.Lock(t.Context())
	require.NoError(t, err)
	defer unlock()
	fn()
}

// Network managers change unknown interfaces, which cuts off all pods of a node.
func TestTheBridgeIsKept(t *testing.T) {
	if !long(t) {
		return
	}
	h := newHost(t)
	h.publish(t, nodeA())
	h.start(t, "-bin-dir", h.path("bin"), "-executables", imageDir(t)) // without a periodic look: only events start a repair
	h.status(t, isReady)
	p := h.newPod(t, "pod")
	require.NoError(t, p.add(t))
	outside := netip.MustParseAddr("192.0.2.1")
	gateways := []netip.Addr{netip.MustParseAddr("10.244.1.1"), netip.MustParseAddr("fd00:1::1")}
	for _, harm := range []string{
		"ip addr flush dev cni0", "ip -4 addr flush dev cni0", "ip link set cni0 down",
		"sysctl -w net.ipv4.conf.cni0.forwarding=0", "sysctl -w net.ipv6.conf.cni0.disable_ipv6=1",
		"ip link del cni0",
	} {
		h.locked(t, func() { h.do(t, harm) }) // a flush fails if the addresses keep coming back
		for _, to := range append(gateways, outside) {
			p.reach(t, to)
		}
		h.locked(t, func() {}) // a port passes packets before it has its options
		require.NoError(t, p.check(t), harm)
	}
	port, _, _ := strings.Cut(strings.Fields(h.do(t, "ip -o link show master cni0"))[1], "@")
	for _, harm := range []string{"nomaster", "down"} {
		h.do(t, "ip link set "+port+" "+harm)
		p.reach(t, outside)
	}
	h.locked(t, func() { h.do(t, "ip -6 addr flush dev cni0") }) // also its link-local address, which it needs to find pods
	require.Eventually(t, func() bool { return strings.Contains(h.do(t, "ip -6 addr show dev cni0"), "inet6 fe80::") }, patience, step)
	h.unwarned(t)

	h.do(t, "ip link set cni0 alias cnikit:bridge:new") // the mark of a bridge that an ADD is making
	h.do(t, "ip addr flush dev cni0")
	h.do(t, "ip link set cni0 alias cnikit:bridge")
	p.reach(t, gateways[0])
}

// A bridge of the reference plugin does not have our mark.
func TestABridgeOfAnotherPluginIsReported(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	h.publish(t, nodeA())
	h.start(t, "-resync", "50ms")
	h.status(t, isReady)
	for _, command := range []string{
		"ip link add cni0 type bridge", "ip addr add 10.244.1.1/24 dev cni0", "ip addr add fd00:1::1/64 dev cni0 nodad",
		"ip link set cni0 up", "ip link add pod0 type veth peer name pod1", "ip link set pod0 master cni0 up",
	} {
		h.do(t, command)
	}
	h.unwarned(t)
	h.do(t, "ip addr del 10.244.1.1/24 dev cni0")
	h.warned(t, "cni0: lacks the gateway addresses [10.244.1.1/24], so that pods are cut off")
	h.do(t, "ip addr add 10.244.1.1/24 dev cni0")
	h.unwarned(t)
	h.do(t, "ip link set cni0 down")
	h.warned(t, "cni0: is down")
}

// The conflist defines whether the bridge is the gateway, and its address.
func TestWantedBridge(t *testing.T) {
	t.Parallel()
	podCIDRs := []netip.Prefix{netip.MustParsePrefix("10.1.0.0/24"), netip.MustParsePrefix("fd00:1::/64")}
	for conflist, want := range map[string]string{
		`{"plugins":[{"bridge":"cni0","isGateway":true}]}`: "10.1.0.1/24 fd00:1::1/64",
		`{"plugins":[{"bridge":"cni0","isDefaultGateway":true,"ipam":{"ranges":[
			[{"subnet":"10.1.0.0/24","gateway":"10.1.0.254"}],[{"subnet":"fd00:1::/64"}]]}}]}`: "10.1.0.254/24 fd00:1::1/64",
		`{"plugins":[{"bridge":"cni0","isGateway":true,"ipam":{"subnet":"10.1.0.0/24","gateway":"10.1.0.254"}}]}`: "10.1.0.254/24 fd00:1::1/64",

		`{"plugins":[{"type":"cnikit-bridge","isGateway":true}]}`:   "10.1.0.1/24 fd00:1::1/64",
		`{"plugins":[{"bridge":"cni0","isGateway":true,"vlan":7}]}`: "",
		`{"plugins":[{"bridge":"cni0"}]}`:                           "",
		`{"plugins":[{"bridge":"other","isGateway":true}]}`:         "",
		`{"plugins":[{"type":"ptp"}]}`:                              "",
	} {
		var got []string
		for _, g := range wantedBridge([]byte(conflist), "cni0", podCIDRs).gateways {
			got = append(got, g.String())
		}
		assert.Equal(t, want, strings.Join(got, " "), conflist)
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
		require.Equal(t, want, wantedBridge([]byte(`{"plugins": [`+plugin+`]}`), "cni0", nil).ports, plugin)
	}
}

// An ADD switches its link on last, when rules and hooks are in place. A repair must not do that earlier.
func TestThePortOfAnUnfinishedADDStaysOff(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	store, want := bridgeStore{"cni0", "cnikit"}, bridgeState{up: true, wanted: true, ports: &netif.PortOptions{}}
	repairs := func(commands ...string) (repaired bool) {
		for _, command := range commands {
			h.do(t, "ip link "+command)
		}
		require.NoError(t, h.ns.Do(func() error {
			seen, err := store.Observe(t.Context())
			repaired = !want.good(seen["cni0"])
			return errors.Join(err, store.Apply(t.Context(), "cni0", want, nil))
		}))
		return repaired
	}
	assert.False(t, repairs("add cni0 up type bridge", "set cni0 alias "+bridgeMark,
		"add port0 type veth peer name pod0", "set port0 alias cnikit:cnikit:pod:eth0"))
	assert.False(t, repairs("set port0 master cni0", "set pod0 up"))
	require.Empty(t, h.do(t, "ip link show port0 up"))
	assert.True(t, repairs("set port0 up", "set port0 down"))
	require.NotEmpty(t, h.do(t, "ip link show port0 up"))
}

func TestALinkLocalGatewayIsKept(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	conflist := `{"type": "cnikit-bridge", "bridge": "cni0", "isGateway": true, "ipam": {"subnet": "fd00:1::/64", "gateway": "fe80::1"}}`
	store, want := bridgeStore{"cni0", "cnikit"}, wantedBridge([]byte(conflist), "cni0", []netip.Prefix{netip.MustParsePrefix("fd00:1::/64")})
	h.do(t, "ip link add cni0 type bridge")
	h.do(t, "ip link set cni0 alias "+bridgeMark)
	for _, harm := range []string{"link set cni0 down", "addr del fe80::1/64 dev cni0", "route del fd00:1::/64", "link set cni0 down"} {
		h.do(t, "ip -6 "+harm)
		require.NoError(t, h.ns.Do(func() error {
			before, err1 := store.Observe(t.Context())
			err2 := store.Apply(t.Context(), "cni0", want, nil)
			after, err3 := store.Observe(t.Context())
			assert.Equal(t, []bool{false, true}, []bool{want.good(before["cni0"]), want.good(after["cni0"])}, harm)
			return errors.Join(err1, err2, err3)
		}))
		assert.Contains(t, h.do(t, "ip addr show dev cni0"), "fe80::1/64")
		assert.Contains(t, h.do(t, "ip -6 route"), "fd00:1::/64 dev cni0")
	}
}
