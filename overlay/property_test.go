package overlay

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// fewMACs makes collisions of tunnel addresses likely.
func fewMACs(uid string) MAC { return MAC{2, 0, 0, 0, 0, TunnelMAC(uid)[5] % 32} }

// anyNode returns a random node from so few values that every kind of conflict is common.
func anyNode(r *rand.Rand) Node {
	n := Node{Name: fmt.Sprint("n", r.IntN(20)), UID: fmt.Sprint("u", r.IntN(20)), Created: time.Unix(int64(r.IntN(5)), 0)}
	if r.IntN(8) == 0 {
		n.Created = time.Time{}
	}
	if r.IntN(20) == 0 {
		n.UID = ""
	}
	for range r.IntN(4) {
		n.PodCIDRs = append(n.PodCIDRs, pick(r, "", "10.1.0.0/15", "10.%d.0.0/16", "10.%d.64.0/18",
			"10.%d.1.3/24", "fd00:%d::/64", "fd00::%d:0/112", "192.0.%d.0/24"))
	}
	for range r.IntN(4) {
		n.Addresses = append(n.Addresses, pick(r, "", "192.0.%d.1", "192.0.2.%d", "10.%d.1.1", "fd00::%d", "fd00:%d::1"))
	}
	n.Tunnel = pick(r, "", "", "port=%d", "mtu=%d")
	n.Data = anyData(r)
	for range r.IntN(5) / 2 {
		n.Private = append(n.Private, pick(r, "", "172.16.0.%d", "172.16.0.%d", "192.0.2.%d", "10.%d.1.1", "fd00::%d"))
	}
	n.Site = pick(r, "", "", "east", "east", "west")
	n.MAC = anyMAC(r)
	return n
}

// anyMAC returns no address, an invalid one, or one that other nodes spell differently or get from [fewMACs].
func anyMAC(r *rand.Rand) string {
	return pick(r, "", "", "", "", "02:00:00:00:00:0%d", "02-00-00-00-00-0%d", "0a:00:00:00:00:0%d", "03:00:00:00:00:0%d")
}

// anyData returns nil, an empty map, or values of which some are invalid.
func anyData(r *rand.Rand) map[string]string {
	if r.IntN(2) == 0 {
		return nil
	}
	data := map[string]string{}
	for range r.IntN(3) {
		data[pick(r, "key", "key%d", "-%d")] = pick(r, "", "value%d", "\xff")
	}
	return data
}

// pick selects a random format and inserts a number from 1 to 4.
func pick(r *rand.Rand, formats ...string) string {
	f := formats[r.IntN(len(formats))]
	if !slices.ContainsFunc([]rune(f), func(c rune) bool { return c == '%' }) {
		return f
	}
	return fmt.Sprintf(f, 1+r.IntN(4))
}

func TestPlanProperties(t *testing.T) {
	local := Local{NodeName: "n1", HostRoutes: []netip.Prefix{netip.MustParsePrefix("10.3.0.0/16")}}
	for seed := range uint64(testenv.Scale(t, 100)) {
		r := rand.New(rand.NewPCG(seed, 0))
		var nodes []Node
		for range r.IntN(30) {
			nodes = append(nodes, anyNode(r))
		}
		for _, twin := range nodes[:len(nodes)/4] {
			twin.Data = anyData(r)
			nodes = append(nodes, twin)
		}
		for i := range nodes { // TestSiteProperties has them
			nodes[i].Site = ""
		}
		want := planInput{local: local}.plan(nodes, fewMACs, nil)
		requireSound(t, want, local)

		for range 5 {
			shuffled := slices.Clone(nodes)
			r.Shuffle(len(shuffled), func(i, j int) { shuffled[i], shuffled[j] = shuffled[j], shuffled[i] })
			require.Equal(t, want, planInput{local: local}.plan(shuffled, fewMACs, nil),
				"seed %d: the order must not matter", seed)
		}
		requireNoTrace(t, nodes, fewMACs)
		requireAgreement(t, nodes, fewMACs)
	}
}

// The peers must be those of nodes whose Pod CIDRs conflict with nothing.
func TestSkippedPodCIDRsHaveNoEffect(t *testing.T) {
	local := Local{NodeName: "n1", HostRoutes: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/8")}}
	for seed := range uint64(testenv.Scale(t, 100)) {
		nodes := anyNodes(rand.New(rand.NewPCG(seed, 2)), 30)
		for i := range nodes { // Otherwise the Pod CIDRs would decide which of two equally old twins wins.
			nodes[i].Created = time.Unix(int64(i), 0)
		}
		got := planInput{local: local, policy: Policy{SkipPodCIDRs: true}}.plan(nodes, fewMACs, nil)

		for i := range nodes {
			nodes[i].PodCIDRs = []string{fmt.Sprintf("100.64.%d.0/24", i)}
		}
		want := planInput{local: local}.plan(nodes, fewMACs, nil)
		for i := range want.Peers {
			want.Peers[i].PodCIDRs = nil
		}
		if want.Self != nil {
			want.Self.PodCIDRs = nil
		}
		require.Equal(t, want, got, "seed %d", seed)
	}
}

// requireSound checks that the topology has no conflicts.
func requireSound(t *testing.T, top Topology, local Local) {
	t.Helper()
	peers := slices.Clone(top.Peers)
	require.True(t, slices.IsSortedFunc(peers, func(a, b Peer) int { return strings.Compare(a.Name, b.Name) }))
	if top.Self != nil {
		require.Equal(t, local.NodeName, top.Self.Name)
		peers = append(peers, *top.Self)
	}
	names, uids, macs, addrs := map[string]bool{}, map[string]bool{}, map[MAC]bool{}, map[netip.Addr]bool{}
	var pods []netip.Prefix
	for _, p := range peers {
		require.NotEmpty(t, p.PodCIDRs)
		require.True(t, withinLimits(p.Data))
		require.True(t, p.Underlay.IsGlobalUnicast() && (top.Self == nil || p.Underlay.Is4() == top.Self.Underlay.Is4()))
		if p.Alternate.IsValid() {
			require.False(t, addrs[p.Alternate] || p.Alternate.Is4() == p.Underlay.Is4(), "%v", top)
			addrs[p.Alternate] = true
		}
		require.False(t, names[p.Name] || uids[p.UID] || macs[p.MAC] || addrs[p.Underlay], "%v", top)
		names[p.Name], uids[p.UID], macs[p.MAC], addrs[p.Underlay] = true, true, true, true
		for _, c := range p.PodCIDRs {
			require.Equal(t, c.Masked(), c)
			require.False(t, slices.ContainsFunc(pods, c.Overlaps), "%v overlaps: %v", c, top)
			require.False(t, slices.ContainsFunc(local.HostRoutes, func(r netip.Prefix) bool {
				return c.Overlaps(r) && !harmless(top.Self, r)
			}))
			pods = append(pods, c)
		}
	}
	for _, p := range peers {
		for _, c := range pods {
			require.False(t, c.Contains(p.Underlay) || c.Contains(p.Alternate), "%v contains an address of %v", c, p)
		}
	}
	for _, p := range top.Problems {
		require.NotEmpty(t, p.Kind)
		require.Contains(t, p.Message, fmt.Sprintf("node %q: ", p.Node))
	}
}

// harmless reports whether a route of the host is wider than a Pod CIDR of the own node, or is inside one.
func harmless(self *Peer, r netip.Prefix) bool {
	return self != nil &&
		slices.ContainsFunc(self.PodCIDRs, func(own netip.Prefix) bool { return own.Overlaps(r) && own != r })
}

// requireNoTrace checks that an omitted node does not affect the others: without it the peers are the same.
func requireNoTrace(t *testing.T, nodes []Node, mac func(string) MAC) {
	t.Helper()
	want := planInput{}.plan(nodes, mac, nil)
	isPeer := func(n Node) bool {
		return slices.ContainsFunc(want.Peers, func(p Peer) bool { return p.Name == n.Name && p.UID == n.UID })
	}
	for i, n := range nodes {
		if !isPeer(n) {
			got := planInput{}.plan(slices.Delete(slices.Clone(nodes), i, i+1), mac, nil)
			require.Equal(t, want.Peers, got.Peers, "without %v", n)
		}
	}
}

// requireAgreement checks that every node computes the same peers in its family, including itself.
func requireAgreement(t *testing.T, nodes []Node, mac func(string) MAC) {
	t.Helper()
	all := planInput{}.plan(nodes, mac, nil).Peers
	for _, p := range all {
		got := planInput{local: Local{NodeName: p.Name}}.plan(nodes, mac, nil)
		require.Equal(t, p, *got.Self)
		others := slices.DeleteFunc(slices.Clone(all), func(o Peer) bool {
			return o.Name == p.Name || o.Underlay.Is4() != p.Underlay.Is4()
		})
		require.Equal(t, others, append([]Peer{}, got.Peers...))
	}
}

func TestPlanMACCollision(t *testing.T) {
	same := func(string) MAC { return MAC{2, 1, 1, 1, 1, 1} }
	nodes := []Node{
		{
			Name: "young", UID: "1", Created: time.Unix(2, 0), PodCIDRs: []string{"10.1.1.0/24"},
			Addresses: []string{"192.0.2.1"},
		},
		{
			Name: "old", UID: "2", Created: time.Unix(1, 0), PodCIDRs: []string{"10.1.2.0/24"}, Addresses: []string{"192.0.2.2"},
		},
	}
	got := planInput{local: Local{NodeName: "young"}}.plan(nodes, same, nil)
	require.Nil(t, got.Self)
	require.Equal(t, "old", got.Peers[0].Name)
	require.Equal(t, []Problem{{
		Node: "young", Kind: MACCollision, Value: "1", Other: "old",
		Message: `node "young": UID "1": results in the tunnel MAC address 02:01:01:01:01:01, which the older node "old" already uses; recreate this node`,
	}}, got.Problems)
}

func FuzzPlan(f *testing.F) {
	for _, s := range []string{
		"10.1.2.0/24", "fd00::/64", "::ffff:10.0.0.0/104", "0.0.0.0/0", "10.1.2.3", "fe80::1%eth0", "1.2.3.4/", "010.1.1.1",
	} {
		f.Add(s, s, "name", "uid")
	}
	f.Fuzz(func(t *testing.T, cidr, address, name, uid string) {
		local := Local{NodeName: "good"}
		good := Node{
			Name: "good", UID: "good-uid", Created: time.Unix(1, 0), PodCIDRs: []string{"10.9.1.0/24"},
			Addresses: []string{"192.0.2.1"},
		}
		bad := Node{
			Name: name, UID: uid, Created: time.Unix(2, 0), PodCIDRs: []string{cidr, "10.9.2.0/24"},
			Addresses: []string{address, "192.0.2.2"},
		}
		got := Plan([]Node{bad, good}, local, Policy{})
		requireSound(t, got, local)
		require.NotNil(t, got.Self, "a younger node cannot displace it")
		if len(got.Peers) == 0 {
			require.NotEmpty(t, got.Problems, "an omitted node has a problem with the reason")
		}
	})
}

func BenchmarkPlan(b *testing.B) {
	for _, n := range []int{100, 1_000, 10_000} {
		var nodes []Node
		for i := range n {
			nodes = append(nodes, Node{
				Name: fmt.Sprintf("node-%05d", i), UID: fmt.Sprint(i), Created: time.Unix(int64(i), 0),
				PodCIDRs:  []string{fmt.Sprintf("10.%d.%d.0/24", i>>8, i&0xff), fmt.Sprintf("fd00:%x::/64", i)},
				Addresses: []string{fmt.Sprintf("192.168.%d.%d", i>>8, i&0xff)},
			})
		}
		b.Run(fmt.Sprintf("nodes=%d", n), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if got := Plan(nodes, Local{NodeName: "node-00007"}, Policy{}); len(got.Peers) != n-1 {
					b.Fatal(got.Problems)
				}
			}
		})
	}
}

// BenchmarkPlanOfEqualPodCIDRs plans two nodes with the same Pod CIDRs. The time for each Pod CIDR must not grow
// with their number.
func BenchmarkPlanOfEqualPodCIDRs(b *testing.B) {
	for _, n := range []int{200, 20_000} {
		var cidrs []string
		for i := range n {
			cidrs = append(cidrs, fmt.Sprintf("10.%d.%d.0/24", i>>8, i&0xff))
		}
		nodes := []Node{
			{Name: "a", UID: "1", PodCIDRs: cidrs, Addresses: []string{"192.0.2.1"}},
			{Name: "b", UID: "2", PodCIDRs: cidrs, Addresses: []string{"192.0.2.2"}},
		}
		b.Run(fmt.Sprintf("cidrs=%d", n), func(b *testing.B) {
			for b.Loop() {
				require.Empty(b, Plan(nodes, Local{NodeName: "a"}, Policy{}).Peers)
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*n), "ns/cidr")
		})
	}
}
