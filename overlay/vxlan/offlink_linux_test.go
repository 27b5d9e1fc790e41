package vxlan_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

func (n *node) problems() (all []string) {
	for _, p := range n.backend.Describe().Problems() {
		all = append(all, fmt.Sprint(p.Kind, " ", p.Node, " ", p.Value))
	}
	return all
}

// withSecondNIC returns a running node with another link, and a direct peer in that link's subnets.
func withSecondNIC(t *testing.T) (n *node, far overlay.Peer) {
	f := newFabric(t, 1, dualStack)
	n = f.nodes[0]
	n.Veth("eth1", rig.NewHost(t), "eth0")
	n.Up("eth1", "198.51.100.1/24", "2001:db8:1::1/64")
	f.start(vxlan.Config{})

	far = peerNumber(3)
	far.Path = overlay.Direct
	far.Underlay, far.Alternate = netip.MustParseAddr("198.51.100.3"), netip.MustParseAddr("2001:db8:1::3")
	return n, far
}

func (n *node) setPeers(peers ...overlay.Peer) {
	n.T.Helper()
	require.NoError(n.T, n.backend.SetTopology(overlay.Topology{Self: &n.peer, Peers: peers}))
}

func TestADirectPeerOnAnotherLinkIsAProblem(t *testing.T) {
	n, far := withSecondNIC(t)
	both := []string{"off-link node3 10.244.3.0/24", "off-link node3 fd00:10:244:3::/64"}

	n.setPeers(far)
	require.Equal(t, both, n.problems())
	assert.Regexp(t, `198.51.100.3 .*198.51.100.0/24.* 192.0.2.1; .*Local.Underlay`,
		n.backend.Describe().Problems()[0].Message)
	n.eventually("direct route", func() bool { // the kernel refuses only that for IPv6
		return strings.Contains(n.IP("route show 10.244.3.0/24"), "via 198.51.100.3 dev eth0")
	})

	n.IP("address add 198.51.100.9/24 dev eth0")
	assert.Equal(t, both[1:], n.problems(), "both links have the subnet")
	n.IP("address del 2001:db8:1::1/64 dev eth1")
	assert.Empty(t, n.problems(), "a link may have further subnets")
	n.IP("address del 198.51.100.9/24 dev eth0")
	assert.Equal(t, both[:1], n.problems())

	near := peerNumber(2)
	near.Path = overlay.Direct
	n.setPeers(near)
	assert.Empty(t, n.problems(), "the peer has left")
}

func TestProblemsFollowSingleChanges(t *testing.T) {
	n, far := withSecondNIC(t)
	far.PodCIDRs = far.PodCIDRs[:1]
	near, tunneled := peerNumber(2), far
	near.Path, tunneled.Path = overlay.Direct, overlay.Tunnel
	change := func(removed, added []overlay.Peer) {
		require.NoError(t, n.backend.ChangePeers(overlay.Change{Removed: removed, Added: added}))
	}

	n.setPeers(near)
	assert.Empty(t, n.problems())
	change(nil, []overlay.Peer{far})
	assert.Equal(t, []string{"off-link node3 10.244.3.0/24"}, n.problems())
	change([]overlay.Peer{far}, []overlay.Peer{tunneled})
	assert.Empty(t, n.problems(), "the tunnel follows the host's routes")

	change([]overlay.Peer{near, tunneled}, nil)
	change(nil, []overlay.Peer{far})
	assert.Len(t, n.problems(), 1)
	change([]overlay.Peer{far}, []overlay.Peer{near})
	assert.Empty(t, n.problems())
}

func TestThePathToAnOmittedPeerDoesNotLimitTheMTU(t *testing.T) {
	n, far := withSecondNIC(t)
	n.IP("link set eth1 mtu 1400")
	far.Path, far.MAC = overlay.Tunnel, overlay.MAC{}

	require.Error(t, n.backend.SetTopology(overlay.Topology{Self: &n.peer, Peers: []overlay.Peer{far}}))
	assert.Equal(t, 1450, n.backend.MTU())
}

// Every link has the link-local subnet, and the mask of an adopted tunnel IP says nothing about the underlay.
func TestSomeSubnetsAreNoProblem(t *testing.T) {
	n, far := withSecondNIC(t)
	n.stop() // or it would remove the tunnel's address
	n.IP("address flush dev eth0 scope link", "address add fe80::9/64 dev eth1",
		"address add 203.0.113.1/24 dev cnikit.5000")
	far.Underlay, far.Alternate = netip.MustParseAddr("203.0.113.3"), netip.MustParseAddr("fe80::3")

	n.setPeers(far)
	assert.Empty(t, n.problems())
}
