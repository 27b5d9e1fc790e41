package vxlan_test

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

func withRanges(ranges ...string) (c vxlan.Config) {
	for _, r := range ranges {
		c.PodRanges = append(c.PodRanges, netip.MustParsePrefix(r))
	}
	return c
}

// hasRouteTo reports whether the node would send a packet for an address.
func (n *node) hasRouteTo(addr string) bool {
	return n.Command(n.T.Context(), testenv.Tool(n.T, "ip"), "route", "get", addr).Run() == nil
}

func (n *node) blackholes() int {
	return strings.Count(n.Run("ip -4 route show proto 155; ip -6 route show proto 155"), "blackhole")
}

func TestPodRangesDropPacketsForUnknownPods(t *testing.T) {
	f := newFabric(t, 2, dualStack)
	a, b := f.nodes[0], f.nodes[1]
	a.Gateways("192.0.2.254", "2001:db8::ffff")
	c := withRanges("10.244.0.0/16", "fd00:10:244::/48", "192.0.0.0/8")
	f.start(c)
	allReach(a, b)

	found := a.backend.Describe().Findings()
	require.Len(t, found, 1)
	require.Equal(t, "unguarded-pod-range 192.0.0.0/8", found[0].Code+" "+found[0].Subject)

	contradicted, err := a.backend.Describe().Contradicted(t.Context(), topology(a, a, b))
	require.NoError(t, err)
	require.Empty(t, contradicted, "a range is not a larger Pod CIDR")

	require.NoError(t, a.backend.ChangePeers(overlay.Change{Removed: []overlay.Peer{b.peer}}))
	a.settled()
	require.False(t, a.hasRouteTo("10.244.2.2"))
	require.False(t, a.hasRouteTo("fd00:10:244:2::2"))
	require.True(t, a.hasRouteTo("10.245.2.2"))

	a.Run("ip route add 10.244.9.0/24 via 192.0.2.9; ip route add fd00:10:244::/48 via 2001:db8::9")
	require.True(t, a.hasRouteTo("10.244.9.2"), "another network's route to a node")
	require.True(t, a.hasRouteTo("fd00:10:244:9::2"), "the host's own route to the range")

	require.NoError(t, a.backend.ChangePeers(overlay.Change{Added: []overlay.Peer{b.peer}}))
	a.Run("ip route del fd00:10:244::/48 via 2001:db8::9; ip route del blackhole 10.244.0.0/16")
	a.eventually("repair", func() bool { return a.blackholes() == 2 })
	a.settled()
	allReach(a, b)

	a.restart(vxlan.Config{}, topology(a, a, b))
	require.Zero(t, a.blackholes())

	b.stop()
	require.NoError(t, b.backend.Cleanup(t.Context()))
	require.Zero(t, b.blackholes())
}

// After a reboot, the other nodes send packets for the former pods as soon as the device exists.
func TestPodRangesAreBlockedBeforeTheDeviceReceives(t *testing.T) {
	a := newFabric(t, 1, dualStack).nodes[0]
	c := withRanges("10.244.0.0/16", "fd00:10:244::/48")
	c.NetNS = a.Path()
	backend, err := vxlan.New(c)
	require.NoError(t, err)
	t.Cleanup(func() { _ = backend.Close() })
	require.NoError(t, backend.SetTopology(topology(a, a)))

	onlyDevice, err := reconcile.New(reconcile.Options{Targets: backend.Essential()})
	require.NoError(t, err)
	rig.Background(t, onlyDevice.Run)
	rig.Settle(t, onlyDevice)
	require.Equal(t, 2, a.blackholes())
}

func TestAPodRangeMayBeOnePodCIDR(t *testing.T) {
	f := newFabric(t, 2, dualStack)
	a, b := f.nodes[0], f.nodes[1]
	a.Gateways("192.0.2.254", "2001:db8::ffff")
	f.start(withRanges("10.244.1.0/24", "10.244.2.0/24", "fd00:10:244:1::/64", "fd00:10:244:2::/64"))
	allReach(a, b)

	require.NoError(t, a.backend.ChangePeers(overlay.Change{Removed: []overlay.Peer{b.peer}}))
	a.settled()
	require.False(t, a.hasRouteTo("10.244.2.2"))
	require.False(t, a.hasRouteTo("fd00:10:244:2::2"))

	require.NoError(t, a.backend.ChangePeers(overlay.Change{Added: []overlay.Peer{b.peer}}))
	a.settled()
	allReach(a, b)
}
