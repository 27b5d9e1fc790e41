package overlay

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// follower is an incremental backend that keeps the sum of its calls.
type follower struct {
	Backend
	self   *Peer
	peers  map[string]Peer
	wholes int
}

func (*follower) Name() string            { return "follower" }
func (f *follower) Describe() Description { return Description{} }

func (f *follower) AcceptsChanges(b Backend) bool { return b == f }

func (f *follower) SetTopology(t Topology) error {
	f.self, f.peers = t.Self, map[string]Peer{}
	f.wholes++
	return f.ChangePeers(Change{Added: t.Peers})
}

func (f *follower) ChangePeers(c Change) error {
	for _, p := range c.Removed {
		if !f.peers[p.Name].Equal(p) {
			return fmt.Errorf("%v was not delivered", p)
		}
		delete(f.peers, p.Name)
	}
	for _, p := range c.Added {
		if _, there := f.peers[p.Name]; there {
			return fmt.Errorf("%v was not removed", p)
		}
		f.peers[p.Name] = p
	}
	return nil
}

func anyNodes(r *rand.Rand, most int) (nodes []Node) {
	for range r.IntN(most) {
		nodes = append(nodes, anyNode(r))
	}
	return nodes
}

// anyStep makes one random call.
func anyStep(r *rand.Rand, tr *Tracker) {
	prefix := func(formats ...string) []netip.Prefix {
		return []netip.Prefix{netip.MustParsePrefix(pick(r, formats...))}
	}
	switch n := anyNode(r); r.IntN(18) {
	case 0:
		tr.Replace(anyNodes(r, 30))
	case 1:
		if now, _ := tr.Topology(); len(now.Peers) > 0 && r.IntN(4) > 0 {
			n.Name = now.Peers[0].Name
		}
		tr.SetLocal(Local{
			NodeName: n.Name, HostRoutes: prefix("10.%d.0.0/16", "fd00:%d::/64"), OnLink: prefix("192.0.%d.0/24"),
			Addresses: []netip.Addr{netip.MustParseAddr(pick(r, "172.16.0.%d", "192.0.2.%d", "fd00::%d"))},
		})
	case 2:
		tr.SetPolicy(Policy{
			DirectOnLink: true, Address: &AddressPolicy{Family: Family(r.IntN(4)), Within: prefix("192.0.0.0/16")[:r.IntN(5)/4]},
			Roaming: r.IntN(2) == 0, SkipPodCIDRs: r.IntN(3) == 0,
		})
	case 3, 4:
		tr.Amend(anyNodes(r, 4), []string{n.Name})
	case 5, 6, 7:
		tr.Delete(n.Name)
	case 8, 9, 10: // the same node, so that missing values are gaps
		n.UID = tr.index.records[n.Name].full.UID
		tr.Upsert(n)
	case 11: // only the data change
		if delivered := tr.index.records[n.Name].delivered; delivered != nil {
			n = delivered[0]
			n.Data = anyData(r)
		}
		tr.Upsert(n)
	case 12: // only the site changes
		if delivered := tr.index.records[n.Name].delivered; delivered != nil {
			n = delivered[0]
			n.Site = pick(r, "", "east", "west")
		}
		tr.Upsert(n)
	case 13, 14: // only the MAC address changes
		if delivered := tr.index.records[n.Name].delivered; delivered != nil {
			n = delivered[0]
			n.MAC = anyMAC(r)
		}
		tr.Upsert(n)
	default:
		tr.Upsert(n)
	}
}

// fromScratch plans the records of a tracker without its indexes.
func fromScratch(tr *Tracker, before Topology) Topology {
	fresh := &Tracker{input: tr.input, index: newNodeIndex(), deferred: tr.deferred}
	fresh.index.replace(tr.index.records)
	var nodes []Node
	var staleValues []Problem
	for name, namesakes := range fresh.index.takeChanged(tr.input.policy.addressPolicy()) {
		nodes, staleValues = append(nodes, namesakes...), append(staleValues, fresh.staleValues(name)...)
	}
	inUse := map[netip.Prefix]bool{}
	eachPodCIDR(before.Self, before.Peers, func(p netip.Prefix) { inUse[p] = true })
	want := tr.input.plan(nodes, fewMACs, inUse)
	want.Problems = sortProblems(append(want.Problems, staleValues...))
	return want
}

func TestTrackerEqualsThePurePlanner(t *testing.T) {
	seeds := 8
	if testenv.Everything(t) {
		seeds = 60
	}
	if testenv.Scale(t, 1) > 1 {
		seeds = testenv.Scale(t, 300)
	}
	for seed := range uint64(seeds) {
		r, f := rand.New(rand.NewPCG(seed, 1)), &follower{}
		tr := NewTracker(f, TrackerOptions{Local: Local{NodeName: "n1"}, OnError: func(err error) { t.Fatal(seed, err) }})
		tr.planner = newPlanner(fewMACs)
		tr.Replace(nil)
		for step := range 100 {
			before, _ := tr.Topology()
			anyStep(r, tr)
			got, _ := tr.Topology()
			want := fromScratch(tr, before)
			require.True(t, want.Equal(got), "seed %d, step %d: want\n%vgot\n%v", seed, step, want, got)
			require.True(t, samePeer(want.Self, f.self))
			require.ElementsMatch(t, want.Peers, slices.Collect(maps.Values(f.peers)), "seed %d, step %d", seed, step)
		}
		for name := range tr.index.records {
			tr.Delete(name)
		}
		c := tr.planner.claims
		for _, index := range []any{c.names, c.macs, c.at, c.inside, tr.index.taken, tr.index.retainers, tr.current.inUse} {
			require.Empty(t, index, "seed %d: deleted nodes must not use memory", seed)
		}
	}
}

func TestAmendEqualsReplace(t *testing.T) {
	r, o := rand.New(rand.NewPCG(1, 2)), TrackerOptions{Local: Local{NodeName: "node-00001"}}
	amended, replaced, list := NewTracker(nil, o), NewTracker(nil, o), map[string]Node{}
	amended.Replace(nil)
	for range 200 {
		n, missing := numbered(r.IntN(5)), numbered(r.IntN(8)).Name
		n.PodCIDRs, n.Data = numbered(r.IntN(9)).PodCIDRs, anyData(r)
		delete(list, missing)
		list[n.Name] = n
		amended.Amend([]Node{n}, []string{missing})
		replaced.Replace(slices.Collect(maps.Values(list)))
		want, _ := replaced.Topology()
		got, _ := amended.Topology()
		require.Equal(t, want, got)
	}
}

func TestABackendThatEmbedsAnIncrementalOneGetsEveryTopology(t *testing.T) {
	direct, inner := &follower{}, &follower{}
	for _, b := range []Backend{direct, struct{ *follower }{inner}} {
		cluster(b, 3).Upsert(numbered(3))
	}
	require.Equal(t, []int{1, 2}, []int{direct.wholes, inner.wholes})
	require.Equal(t, inner.peers, direct.peers)
}

func TestAChangeOfDataAloneIsAChange(t *testing.T) {
	f := &follower{}
	tr, peer, own := cluster(f, 3), numbered(1), numbered(0)
	for _, data := range []map[string]string{{"key": "old"}, {"key": "new"}, {"key": ""}, nil} {
		peer.Data = data
		tr.Upsert(peer)
		require.Equal(t, data, f.peers[peer.Name].Data)
	}
	require.Equal(t, 1, f.wholes)

	own.Data = map[string]string{"key": "own"}
	tr.Upsert(own)
	own.Data["key"] = "the source reuses its map"
	require.Equal(t, map[string]string{"key": "own"}, f.self.Data)
}

func TestAChangeOfAMACAloneIsIncremental(t *testing.T) {
	f, changed := &follower{}, numbered(1)
	tr := cluster(f, 3)
	changed.MAC = "0a:77:00:00:00:01"
	tr.Upsert(changed)

	require.Equal(t, changed.MAC, f.peers[changed.Name].MAC.String())
	require.Equal(t, 1, f.wholes)
}

func numbered(i int) Node {
	return Node{
		Name: fmt.Sprintf("node-%05d", i), UID: fmt.Sprint(i), Created: time.Unix(int64(i), 0),
		PodCIDRs:  []string{fmt.Sprintf("10.%d.%d.0/24", i>>8, i&0xff), fmt.Sprintf("fd00:%x::/64", i)},
		Addresses: []string{fmt.Sprintf("192.168.%d.%d", i>>8, i&0xff), fmt.Sprintf("2001:db8::1:%x", i)},
	}
}

func cluster(b Backend, size int) *Tracker {
	var nodes []Node
	for i := range size {
		nodes = append(nodes, numbered(i))
	}
	tr := NewTracker(b, TrackerOptions{Local: Local{NodeName: nodes[0].Name}})
	tr.Replace(nodes)
	return tr
}

// threeChanges returns a function that changes, removes and adds a node.
func threeChanges(tr *Tracker) func() {
	n, moved := numbered(5), numbered(5)
	moved.Addresses[0] = "198.51.100.1"
	return func() {
		tr.Upsert(moved)
		tr.Delete(n.Name)
		tr.Upsert(n)
	}
}

// A new node with a Pod CIDR around all others conflicts with each of them.
func TestAChangeDoesNotVisitOtherNodes(t *testing.T) {
	cost := func(size int) float64 {
		f, greedy := &follower{}, numbered(size)
		greedy.PodCIDRs = []string{"10.0.0.0/8"}
		tr := cluster(f, size)
		tr.Upsert(greedy)
		defer func() { require.Equal(t, 1, f.wholes) }()
		return testing.AllocsPerRun(10, threeChanges(tr))
	}
	require.InEpsilon(t, cost(10), cost(500), 0.2)
}

func BenchmarkTrackerChange(b *testing.B) {
	for _, size := range []int{100, 10_000} {
		b.Run(fmt.Sprint("nodes=", size), func(b *testing.B) {
			change := threeChanges(cluster(&follower{}, size))
			for b.Loop() {
				change()
			}
			b.ReportMetric(float64(b.Elapsed())/float64(3*b.N), "ns/change")
		})
	}
}
