package policies

import (
	"fmt"
	"maps"
	"math/rand/v2"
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

// A follower derives the changes from whole topologies.
type follower struct {
	*podCIDRs
	peers []overlay.Peer
}

func (f *follower) follow(sink *cidrSink, t overlay.Topology, now time.Time) {
	except := func(all, others []overlay.Peer) []overlay.Peer {
		return slices.DeleteFunc(slices.Clone(all), func(p overlay.Peer) bool { return slices.ContainsFunc(others, p.Equal) })
	}
	f.record(overlay.Change{Removed: except(f.peers, t.Peers), Added: except(t.Peers, f.peers)}, t)
	f.deliver(sink, f.takeEdits(), now)
	f.peers = t.Peers
}

// A cidrModel computes the content of the sink by comparing whole topologies.
type cidrModel struct {
	all, current map[netip.Prefix]policy.PodCIDR
	leftAt       map[netip.Prefix]time.Time
}

func (m *cidrModel) update(t overlay.Topology, now time.Time) {
	before := m.current
	m.current = map[netip.Prefix]policy.PodCIDR{}
	for _, p := range t.Problems {
		if prefix, err := netip.ParsePrefix(p.Value); err == nil && p.Kind == overlay.HostOverlap {
			m.current[prefix] = policy.PodCIDR{Prefix: prefix}
		}
	}
	for _, cidr := range podCIDRsIn(t.Self, t.Peers) {
		m.current[cidr.Prefix] = cidr
	}

	for prefix := range m.all {
		if _, was := before[prefix]; was {
			m.leftAt[prefix] = now
		}
		for other := range m.current {
			if _, was := before[other]; !was && other.Overlaps(prefix) {
				m.all[prefix] = policy.PodCIDR{Prefix: prefix}
			}
		}
		if now.Sub(m.leftAt[prefix]) >= formerCIDRTime {
			delete(m.all, prefix)
		}
	}
	maps.Copy(m.all, m.current)
}

func TestFollowingChangesEqualsComparingTopologies(t *testing.T) {
	ranges := []string{"10.0.1.0/24", "10.0.2.0/24", "10.0.2.0/23", "10.0.3.0/24", "172.17.4.0/24", "fd00:2::/64"}
	compared := 0
	for seed := range uint64(30) {
		random := rand.New(rand.NewPCG(seed, 0))
		anyRange := func() string { return ranges[random.IntN(len(ranges))] }
		cidrs, sink, now := newPodCIDRs(), &cidrSink{}, time.Now()
		model := cidrModel{all: map[netip.Prefix]policy.PodCIDR{}, leftAt: map[netip.Prefix]time.Time{}}

		var tracker *overlay.Tracker
		tracker = overlay.NewTracker(nil, overlay.TrackerOptions{
			Local: overlay.Local{NodeName: "a"},
			OnChange: func(change overlay.Change) {
				summary, _ := tracker.Summary()
				cidrs.record(change, summary)
			},
		})
		tracker.Replace([]overlay.Node{nodeWith("a", "192.0.2.1", ranges[0])})

		for step := range 100 {
			n := random.IntN(5)
			node := nodeWith("abcde"[n:n+1], fmt.Sprint("192.0.2.", 1+n), anyRange())
			switch random.IntN(7) {
			case 0:
				tracker.Delete(node.Name)
			case 1:
				tracker.SetLocal(overlay.Local{NodeName: "a", HostRoutes: []netip.Prefix{netip.MustParsePrefix(anyRange())}})
			case 2, 3, 4:
				tracker.Upsert(node)
			default:
				now = now.Add(formerCIDRTime / 3)
				topology, _ := tracker.Topology()
				edits := cidrs.takeEdits()
				require.Equal(t, isComplete(topology), edits != nil)
				if edits != nil {
					cidrs.deliver(sink, edits, now)
					model.update(topology, now)
					require.Equal(t, model.all, sink.all, "seed %d, step %d", seed, step)
					compared++
				}
			}
		}
	}
	require.Greater(t, compared, 100)
}

func TestPodCIDRsFollowTheTopology(t *testing.T) {
	cidrs := follower{podCIDRs: newPodCIDRs()}
	sink, now := &cidrSink{}, time.Now()
	requireAfter := func(topology overlay.Topology, want ...string) {
		t.Helper()
		var got []string
		cidrs.follow(sink, topology, now)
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
	cidrs := follower{podCIDRs: newPodCIDRs()}
	sink, now := &cidrSink{}, time.Now()
	plain := topologyOf(nodeWith("b", "192.0.2.2", "10.0.2.0/24"))
	overlapped := plain
	overlapped.Problems = []overlay.Problem{{Node: "b", Kind: overlay.HostOverlap, Value: "10.0.2.0/24"}}
	for _, topology := range []overlay.Topology{plain, overlapped, plain, plain, topologyOf(), plain, plain} {
		cidrs.follow(sink, topology, now)
		require.Equal(t, "b", sink.all[netip.MustParsePrefix("10.0.2.0/24")].Node)
		now = now.Add(formerCIDRTime)
	}
}

func TestOnlyChangedPodCIDRsAreDelivered(t *testing.T) {
	var nodes []overlay.Node
	for i := range 100 {
		nodes = append(nodes, nodeWith(fmt.Sprint("n", i), fmt.Sprint("192.0.2.", 2+i), fmt.Sprintf("10.1.%d.0/24", i)))
	}
	cidrs := follower{podCIDRs: newPodCIDRs()}
	sink := &cidrSink{}
	cidrs.follow(sink, topologyOf(slices.Clone(nodes[1:])...), time.Now())
	sink.delivered = 0
	cidrs.follow(sink, topologyOf(nodes...), time.Now())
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
