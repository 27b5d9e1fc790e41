package filter_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
)

func TestNodesWithoutPodCIDRsGuardOnlyTheirPort(t *testing.T) {
	const port = 8285
	s, x := newLooseSite(t, filter.Config{}, underlays()["IPv4"]), []byte("x")
	for _, n := range []*node{s.a, s.b} {
		n.stop()
		require.NoError(t, n.backend.Cleanup(t.Context()))
		n.ns.Run("iptables-nft -A FORWARD -j ACCEPT; iptables-nft -P FORWARD DROP")
		n.run(describe(28, port, 0), filter.Config{SkipMasquerade: true, SkipAcceptForward: true})
	}
	s.a.ns.Run("ip route add 10.244.2.0/24 via 192.0.2.2")
	s.b.ns.Run("ip route add 10.244.1.0/24 via 192.0.2.1")

	podB, forward := s.b.addr(0), s.a.ns.Run("iptables-nft -S")
	s.a.peer.PodCIDRs, s.b.peer.PodCIDRs = nil, nil
	s.setNodes(s.a, s.b)
	require.Equal(t, forward, s.a.ns.Run("iptables-nft -S"))
	require.NotContains(t, s.a.ns.Run("nft list table "+ownTable), "type nat")
	require.Empty(t, s.a.obstacles())
	require.Empty(t, s.a.backend.ForwardFindings())

	mustExchange(t, listen(t, s.a.ns, "", 0), listen(t, s.b.ns, "192.0.2.2", port))
	mustExchange(t, listen(t, s.a.pod, "", 0), listen(t, s.b.pod, podB, port))
	mustExchange(t, listen(t, s.a.pod, "", 0), listen(t, s.outside, outside4, port))

	s.a.dropsAsOfPod("a datagram to another node", func() { send(t, s.a.pod, "192.0.2.2", port, x) })
	s.a.dropsAsOfPod("a datagram to the own node", func() { send(t, s.a.pod, "192.0.2.1", port, x) })
	s.a.dropsAsOfPod("a forged datagram", func() { sendFrom(t, s.a.pod, "192.0.2.2", "192.0.2.1", port) })

	// The node is not spoiled, so a new address takes effect.
	moved := s.a.peer
	moved.Underlay = netip.MustParseAddr("192.0.2.11")
	require.NoError(t, s.a.backend.SetTopology(overlay.Topology{Self: &moved, Peers: []overlay.Peer{s.b.peer}}))
	s.a.settled()
	require.Contains(t, s.a.ns.Run("nft list table "+ownTable), "192.0.2.11")
}

func TestTheRulesLeaveSegmentsAlone(t *testing.T) {
	for _, sealed := range []bool{false, true} {
		s := newSealedSite(t, filter.Config{}, sealed)
		uplinks := s.a.uplinks()

		// The tenants use the addresses of this node's pods, of another node's pods, and of the nodes.
		for _, subnet := range []string{"10.244.1.", "10.244.2.", "192.0.2."} {
			pods := s.a.ns.Segment(subnet+"3/24", subnet+"2/24")
			server := listen(t, pods[1], subnet+"2", 4789)
			send(t, pods[0], subnet+"2", 4789, frame(s.a, 5000, 9, "a tenant's own VXLAN"))
			receives(t, server, subnet)
		}

		s.a.ns.IP("link add later up type bridge", "address add 203.0.113.1/24 dev later")
		rig.Await(t, "the uplinks are read again", func() bool { return len(s.a.uplinks()) > len(uplinks) })
		s.a.settled()
		require.ElementsMatch(t, append(uplinks, "later"), s.a.uplinks())
	}
}
