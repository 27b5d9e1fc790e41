package policies

import (
	"fmt"
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
)

func nodeWith(name, address string, cidrs ...string) overlay.Node {
	return overlay.Node{Name: name, UID: name, Addresses: []string{address}, PodCIDRs: cidrs}
}

func topologyOf(others ...overlay.Node) overlay.Topology {
	local := overlay.Local{NodeName: "a", HostRoutes: []netip.Prefix{netip.MustParsePrefix("172.17.0.0/16")}}
	return overlay.Plan(append(others, nodeWith("a", "192.0.2.1", "10.0.1.0/24")), local, overlay.Policy{})
}

func TestPodCIDRsFollowTheTopology(t *testing.T) {
	var cidrs podCIDRs
	now := time.Now()
	requireAfter := func(topology overlay.Topology, want ...string) {
		t.Helper()
		var got []string
		for _, c := range cidrs.update(topology, now) {
			got = append(got, fmt.Sprint(c))
		}
		require.ElementsMatch(t, append(want, "{10.0.1.0/24 a [10.0.1.0 10.0.1.1 10.0.1.255]}"), got)
	}
	const b4, b6 = "{10.0.2.0/24 b [10.0.2.0 10.0.2.1 10.0.2.255]}", "{fd00:2::/64 b [fd00:2:: fd00:2::1]}"
	requireAfter(topologyOf(nodeWith("b", "192.0.2.2", "10.0.2.0/24", "fd00:2::/64"), nodeWith("new", "", "10.0.3.0/24")),
		b4, b6)
	requireAfter(topologyOf(), b4, b6) // the pods of a deleted node may still run

	now = now.Add(formerCIDRTime / 2)
	reused := topologyOf(nodeWith("c", "192.0.2.3", "10.0.2.0/24", "fd00:2::/56"))
	const c4, c6 = "{10.0.2.0/24 c [10.0.2.0 10.0.2.1 10.0.2.255]}", "{fd00:2::/56 c [fd00:2:: fd00:2::1]}"
	requireAfter(reused, c4, c6, "{fd00:2::/64  []}")
	now = now.Add(formerCIDRTime / 2)
	requireAfter(reused, c4, c6)

	requireAfter(topologyOf(nodeWith("d", "192.0.2.4", "172.17.4.0/24")), c4, c6, "{172.17.4.0/24  []}")
}

func TestOnlyACompleteTopologyHasThePodCIDRs(t *testing.T) {
	topology := topologyOf()
	require.True(t, isComplete(topology))
	topology.Problems = []overlay.Problem{{Node: "a", Kind: overlay.Stale}}
	require.False(t, isComplete(topology))
	require.False(t, isComplete(overlay.Topology{Peers: []overlay.Peer{{Name: "b"}}}))
}
