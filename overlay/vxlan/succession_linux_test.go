package vxlan_test

import (
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// vnis returns the VNIs of the node's devices.
func (n *node) vnis() string {
	ids := regexp.MustCompile(`vxlan id \d+`).FindAllString(n.Run("ip -details link show type vxlan"), -1)
	slices.Sort(ids)
	return strings.ReplaceAll(strings.Join(ids, " "), "vxlan id ", "")
}

// asOfOlderRelease stops the backend, and removes what the releases before alternative names did not write.
func (n *node) asOfOlderRelease() {
	n.stop()
	n.Run("ip link property del dev cnikit.5000 altname cnikit.5000-proto155-v5000p4789")
}

func TestTheDeviceOfAnEarlierVNIIsRemoved(t *testing.T) {
	for name, k := range map[string]struct {
		nodes   int
		option  func(*node)
		between func(*node)
	}{
		"with a peer":         {2, dualStack, func(*node) {}},
		"over IPv6":           {2, overIPv6, func(*node) {}},
		"alone":               {1, dualStack, func(*node) {}},
		"with direct peers":   {2, func(n *node) { dualStack(n); direct(n) }, func(*node) {}},
		"of an older release": {2, dualStack, (*node).asOfOlderRelease},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFabric(t, k.nodes, k.option)
			f.start(vxlan.Config{})
			for _, n := range f.nodes {
				k.between(n)
				n.restart(vxlan.Config{VNI: 6000}, topology(n, f.nodes...))
				assert.Equal(t, "6000", n.vnis())
			}
			allReach(f.nodes...)
		})
	}
}

func TestTheDeviceOfAnEarlierVNIServesUntilNoNodeAdvertisesIt(t *testing.T) {
	f := newFabric(t, 2, advertising)
	f.start(vxlan.Config{})
	a, b := f.nodes[0], f.nodes[1]
	before, index := a.state(), a.index()
	next := vxlan.Config{VNI: 6000, Linger: 100 * time.Millisecond}
	if a.renamesLive() {
		defer echo(a, b)()
	}

	a.asOfOlderRelease()
	a.restart(next, topology(a, b))
	assert.Equal(t, "5000 6000", a.vnis())
	assert.Equal(t, "cnikit vxlan cnikit.5000", a.Link("v5000p4789").Attrs().Alias, "an older release needs it")

	a.restart(next, topology(a, b))
	assert.Zero(t, a.backend.Writes(), "a restart in the middle")

	a.restart(vxlan.Config{}, topology(a, b))
	assert.Equal(t, "5000", a.vnis(), "rolled back")
	assert.Equal(t, before, a.state())
	assert.Equal(t, index, a.index())

	a.restart(next, topology(a, b))
	b.restart(next, topology(b, a))
	a.peer.Tunnel, b.peer.Tunnel = a.backend.Tunnel(), b.backend.Tunnel()
	f.setNodes(a, b)
	for _, n := range f.nodes {
		n.eventually("end of the old device", func() bool { return n.vnis() == "6000" })
	}
}

func TestTheDeviceThatAnOlderReleaseHasLeftIsRemoved(t *testing.T) {
	f := newFabric(t, 2)
	f.start(vxlan.Config{})
	n := f.nodes[0]
	n.asOfOlderRelease()

	// With a name, the backend behaves as that release did.
	n.restart(vxlan.Config{VNI: 6000, Network: "pods"}, topology(n, f.nodes...))
	n.stop()
	n.IP(`link set cnikit.6000 alias "cnikit vxlan cnikit.6000"`)
	n.Run("ip -6 route flush dev cnikit.5000 proto 155")
	require.Equal(t, "5000 6000", n.vnis())

	n.restart(vxlan.Config{VNI: 6000}, topology(n, f.nodes...))
	assert.Equal(t, "6000", n.vnis())
}

func TestCleanupRemovesTheDevicesOfEarlierVNIs(t *testing.T) {
	f := newFabric(t, 1, advertising)
	f.start(vxlan.Config{})
	n := f.nodes[0]
	n.restart(vxlan.Config{VNI: 6000}, topology(n))
	n.restart(vxlan.Config{VNI: 7000}, topology(n))
	require.Equal(t, "5000 7000", n.vnis())

	n.stop()
	n.prepare(vxlan.Config{VNI: 7000})
	require.NoError(t, n.backend.Cleanup(t.Context()))
	assert.Empty(t, n.vnis())
}

// The first backend has stopped, so it cannot hide a loss by repairing it.
func TestTheDeviceOfAnotherBackendStays(t *testing.T) {
	otherProtocol := vxlan.Config{VNI: 6000, RouteProtocol: 157}
	for name, k := range map[string]struct {
		nodes         int
		first, second vxlan.Config
		older         bool
		podCIDR       string // of the second backend; empty: the same
	}{
		"another protocol":        {nodes: 2, second: otherProtocol},
		"another protocol, alone": {nodes: 1, second: otherProtocol},
		"another protocol, older": {nodes: 2, second: otherProtocol, older: true},
		"an unknown protocol":     {nodes: 1, second: vxlan.Config{VNI: 6000}, older: true},
		"other tunnel addresses":  {nodes: 1, second: vxlan.Config{VNI: 6000}, podCIDR: "10.9.0.0/24"},
		"a network with a name":   {nodes: 1, first: vxlan.Config{Network: "pods"}, second: vxlan.Config{VNI: 6000}},
		"the second has a name":   {nodes: 1, second: vxlan.Config{VNI: 6000, Network: "pods"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFabric(t, k.nodes)
			f.start(k.first)
			n := f.nodes[0]
			if k.older {
				n.asOfOlderRelease()
			}
			before, index := n.state(), n.index()

			self := n.peer
			if k.podCIDR != "" {
				self.PodCIDRs = []netip.Prefix{netip.MustParsePrefix(k.podCIDR)}
			}
			n.restart(k.second, overlay.Topology{Self: &self})
			assert.Equal(t, "5000 6000", n.vnis())

			n.stop()
			require.NoError(t, n.backend.Cleanup(t.Context()))
			assert.Equal(t, before, n.state())
			assert.Equal(t, index, n.index())
		})
	}
}
