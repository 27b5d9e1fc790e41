package wireguard_test

import (
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

// settings returns the configuration of the device as text, without the private key.
func (n *node) settings() string {
	d := n.device()
	text := fmt.Sprintln(d.PublicKey, d.ListenPort, d.FirewallMark)
	for _, p := range d.Peers {
		var allowed []string
		for _, a := range p.AllowedIPs {
			allowed = append(allowed, a.String())
		}
		slices.Sort(allowed)
		text += fmt.Sprintln(p.PublicKey, p.PresharedKey, p.Endpoint, p.PersistentKeepaliveInterval, allowed)
	}
	return text
}

// wireguard-go sets its own MTU after it has daemonized.
func TestAStartIsNotDrift(t *testing.T) {
	t.Parallel()
	c, _, _ := pair(t)
	for _, n := range c.nodes {
		require.Zero(t, rig.Repairs(t, n.agent.Engine))
	}
}

// WireGuard does not announce these changes, and the kit cannot make them.
func TestDeviceDriftIsRepaired(t *testing.T) {
	t.Parallel()
	_, a, b := pair(t)
	want, peer := a.settings(), b.device().PublicKey
	other, number, second := newKey(t), 4711, time.Second
	own := a.device().PrivateKey
	for name, change := range map[string]wgtypes.Config{
		"key, port and mark": {PrivateKey: &other, ListenPort: &number, FirewallMark: &number},
		"another peer": {ReplacePeers: true, Peers: []wgtypes.PeerConfig{{
			PublicKey: other.PublicKey(), AllowedIPs: []net.IPNet{*ipNet("10.1.2.0/24")},
		}}},
		"the values of the peer": {Peers: []wgtypes.PeerConfig{{
			PublicKey: peer, PresharedKey: &other, PersistentKeepaliveInterval: &second,
			AllowedIPs: []net.IPNet{*ipNet("0.0.0.0/0")},
		}}},
		"the endpoint": {Peers: []wgtypes.PeerConfig{{
			PublicKey: peer, Endpoint: &net.UDPAddr{IP: net.ParseIP("192.0.2.99"), Port: 51820},
		}}},
	} {
		a.configure(change)
		status, err := a.backend.Status()
		require.NoError(t, err)
		shown, err := json.Marshal([]any{status, a.agent.Engine.Status(), a.plan().String(), a.log.String()})
		require.NoError(t, err)
		for _, secret := range []wgtypes.Key{own, other} {
			assert.NotContains(t, string(shown), secret.String()[:20])
			assert.NotContains(t, string(shown), hex.EncodeToString(secret[:10]))
		}
		rig.Await(t, "repair "+name, func() bool { return a.settings() == want })
		a.reaches(b)
	}
}

// Each of these changes leaves the object in place, so only a comparison of its settings finds it.
func TestChangedSettingsAreRepaired(t *testing.T) {
	t.Parallel()
	_, a, b := pair(t)

	const (
		routes  = "ip route show 10.1.2.0/24"
		replace = "ip route replace 10.1.2.0/24 proto 156 "
		guard   = " inet cnikit_wireguard_cnikit"
	)
	for _, drift := range []struct{ change, show string }{
		{replace + "metric 500 src 10.1.1.0 dev eth0", routes},
		{replace + "metric 500 src 10.1.1.0 advmss 500 dev " + a.config.Device, routes},
		{replace + "metric 501 dev eth0", routes},
		{"nft flush chain" + guard + " postrouting", "nft --stateless list table" + guard},
		{"nft insert rule" + guard + " postrouting accept", "nft --stateless list table" + guard},
	} {
		a.wait()
		want := a.Run(drift.show)
		a.Run(drift.change)
		rig.Await(t, "the repair of "+drift.change, func() bool { return a.Run(drift.show) == want })
	}
	a.reaches(b)
}

func TestAnFwmarkAloneIsRemoved(t *testing.T) {
	t.Parallel()
	_, a, _ := pair(t)
	mark := 0x4000

	a.configure(wgtypes.Config{FirewallMark: &mark})
	rig.Await(t, "the fwmark is gone", func() bool { return a.device().FirewallMark == 0 })
}

// Peers would refuse packets from such an address.
func TestTheDeviceHasNoLinkLocalAddress(t *testing.T) {
	t.Parallel()
	_, a, _ := pair(t)
	assert.NotContains(t, a.IP("addr show dev "+a.config.Device), "fe80:")
}

// Without our alias, a configured device is the administrator's own VPN.
func TestCleanupKeepsAForeignDeviceWithOurName(t *testing.T) {
	t.Parallel()
	_, a, _ := pair(t)
	a.stop()
	link := a.Link(a.config.Device)
	require.NoError(t, a.Conn.SetAlias(link, ""))
	defer func() { assert.NoError(t, a.Conn.DelLink(link)) }()

	backend, err := wireguard.New(a.config)
	require.NoError(t, err)
	defer func() { _ = backend.Close() }()

	require.NoError(t, backend.Cleanup(t.Context()))
	assert.Len(t, a.device().Peers, 1)
}
