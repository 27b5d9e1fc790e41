package policies

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/policy"
)

func nodeWith(name, address string, cidrs ...string) overlay.Node {
	return overlay.Node{Name: name, UID: name, Addresses: []string{address}, PodCIDRs: cidrs}
}

func topologyOf(others ...overlay.Node) overlay.Topology {
	local := overlay.Local{NodeName: "a", HostRoutes: []netip.Prefix{netip.MustParsePrefix("172.17.0.0/16")}}
	return overlay.Plan(append(others, nodeWith("a", "192.0.2.1", "10.0.1.0/24")), local, overlay.Policy{})
}

// cidrSink stores Pod CIDRs, and counts the deliveries.
type cidrSink struct {
	all       map[netip.Prefix]policy.PodCIDR
	delivered int
}

func (s *cidrSink) Replace(all []policy.PodCIDR) {
	s.all = map[netip.Prefix]policy.PodCIDR{}
	s.Set(all...)
}

func (s *cidrSink) Set(cidrs ...policy.PodCIDR) {
	s.delivered += len(cidrs)
	for _, c := range cidrs {
		s.all[c.Prefix] = c
	}
}

func (s *cidrSink) Delete(cidrs ...policy.PodCIDR) {
	for _, c := range cidrs {
		delete(s.all, c.Prefix)
	}
}

func TestPodCIDRsFollowTheTopology(t *testing.T) {
	var cidrs podCIDRs
	sink, now := &cidrSink{}, time.Now()
	requireAfter := func(topology overlay.Topology, want ...string) {
		t.Helper()
		var got []string
		cidrs.deliver(sink, topology, now)
		for _, c := range sink.all {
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

func TestPodCIDRsInUseOutliveAnOverlapWithTheHost(t *testing.T) {
	var cidrs podCIDRs
	sink, now := &cidrSink{}, time.Now()
	plain := topologyOf(nodeWith("b", "192.0.2.2", "10.0.2.0/24"))
	overlapped := plain
	overlapped.Problems = []overlay.Problem{{Node: "b", Kind: overlay.HostOverlap, Value: "10.0.2.0/24"}}
	for _, topology := range []overlay.Topology{plain, overlapped, plain, plain, topologyOf(), plain, plain} {
		cidrs.deliver(sink, topology, now)
		require.Equal(t, "b", sink.all[netip.MustParsePrefix("10.0.2.0/24")].Node)
		now = now.Add(formerCIDRTime)
	}
}

func TestOnlyChangedPodCIDRsAreDelivered(t *testing.T) {
	var nodes []overlay.Node
	for i := range 100 {
		nodes = append(nodes, nodeWith(fmt.Sprint("n", i), fmt.Sprint("192.0.2.", 2+i), fmt.Sprintf("10.1.%d.0/24", i)))
	}
	var cidrs podCIDRs
	sink := &cidrSink{}
	cidrs.deliver(sink, topologyOf(slices.Clone(nodes[1:])...), time.Now())
	sink.delivered = 0
	cidrs.deliver(sink, topologyOf(nodes...), time.Now())
	require.Len(t, sink.all, 101)
	require.Equal(t, 2, sink.delivered, "the new node and the own one")
}

func TestOnlyACompleteTopologyHasThePodCIDRs(t *testing.T) {
	topology := topologyOf()
	require.True(t, isComplete(topology))
	topology.Problems = []overlay.Problem{{Node: "a", Kind: overlay.Stale}}
	require.False(t, isComplete(topology))
	require.False(t, isComplete(overlay.Topology{Peers: []overlay.Peer{{Name: "b"}}}))
}
