package policy

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// cidrsOf returns the Pod CIDRs around a host, whose first two addresses belong to the node.
func cidrsOf(node string, addresses []netip.Addr) (all []PodCIDR) {
	for _, a := range addresses {
		prefix := netip.PrefixFrom(a, a.BitLen()-8).Masked()
		all = append(all, PodCIDR{prefix, node, []netip.Addr{prefix.Addr(), prefix.Addr().Next()}})
	}
	return all
}

// tenants has the guide's example: db passes the pods with app=web, and denies all others.
func tenants() Cluster {
	c := guarded(ClusterRule{Action: Pass, Peers: podsOf(app("web"))}, ClusterRule{Action: Deny, Peers: podsOf(nil)})
	c.PodCIDRs = slices.Concat(cidrsOf("here", addressesOf(db)), cidrsOf("there", addressesOf(farWeb)))
	return c
}

func reachesDB(e *Enforcer, from string) bool {
	a := netip.MustParseAddr(from)
	return e.Rules().Allows(TCP, a, netip.AddrPortFrom(addressesOf(db)[a.BitLen()/128], dbPort))
}

func TestRulesWaitForThePodCIDRs(t *testing.T) {
	e, err := New(Config{Node: "here", PodCIDRs: true})
	require.NoError(t, err)
	sink := e.Sink()
	sink.PodCIDRs = nil
	sink.replace(shop())
	require.Nil(t, e.Rules())
	e.Sink().PodCIDRs.Replace([]PodCIDR{{Node: "without a prefix"}})
	require.Equal(t, Compile("here", shop()).String(), e.Rules().String())
	require.Nil(t, enforcerOf(t, shop()).Sink().PodCIDRs)
}

func TestDenyHoldsForAPodThatIsNotKnown(t *testing.T) {
	e := enforcerOf(t, tenants())
	for from, want := range map[string]bool{
		"10.0.2.5": true, "10.0.2.9": false, "fd00:2::9": false, "10.0.1.9": false,
		"10.0.2.0": true, "10.0.2.1": true, "fd00:2::": true, "192.0.2.1": true,
	} {
		require.Equal(t, want, reachesDB(e, from), from)
	}
	q := Question{From: End{Address: netip.MustParseAddr("10.0.2.9")}, To: podEnd("pod0"), Port: "80"}
	explanation, err := e.Explain(q)
	require.NoError(t, err)
	require.Equal(t, Denied, explanation.Connections[0].Ingress.Verdict)
	require.Contains(t, explanation.Connections[0].Ingress.Reason, "10.0.2.9 is in a Pod CIDR")
	require.Equal(t, Unknown, explained(t, tenants(), q).Verdict, "a list of objects may lack the pod")

	job := podAt(farWeb, "web")
	job.Name, job.Addresses = "job", []netip.Addr{q.From.Address}
	e.Sink().Pods.Set(job)
	require.True(t, reachesDB(e, "10.0.2.9"))
	e.Sink().Pods.Delete(job)
	require.False(t, reachesDB(e, "10.0.2.9"))
}

func TestReservedAddressesAreTheirNode(t *testing.T) {
	c, masters := tenants(), app("control-plane")
	c.ClusterPolicies[0].Ingress = []ClusterRule{{Action: Deny, Peers: []ClusterPeer{{Nodes: &masters}}}}
	c.Nodes = []Node{{Name: "there", Labels: NewLabels(map[string]string{"app": "control-plane"})}, {Name: "next"}}
	e := enforcerOf(t, c)
	for from, want := range map[string]bool{"10.0.2.0": false, "10.0.2.1": false, "fd00:2::1": false, "10.0.2.9": true} {
		require.Equal(t, want, reachesDB(e, from), from)
	}
	e.Sink().PodCIDRs.Set(cidrsOf("next", addressesOf(farWeb))...)
	require.True(t, reachesDB(e, "10.0.2.1"), "another node has the range now")
}

func TestAllPodsNeedNoPodsOfOtherNodes(t *testing.T) {
	c := tenants()
	c.ClusterPolicies, c.Pods = nil, c.Pods[:localHosts]
	c.Policies = []Policy{{Namespace: "x", Ingress: &Isolation{[]Rule{{Peers: []Peer{{Namespaces: &Selector{}}}}}}}}
	c.Pods[web].Addresses = []netip.Addr{netip.MustParseAddr("192.0.2.1")}
	c.PodCIDRs = append(c.PodCIDRs, PodCIDR{Prefix: netip.MustParsePrefix("172.17.0.0/24")})
	e := enforcerOf(t, c)
	for from, want := range map[string]bool{
		"10.0.2.9": true, "fd00:2::9": true, "192.0.2.1": true, "192.0.2.2": false, "10.0.2.1": false, "172.17.0.9": false,
	} {
		require.Equal(t, want, reachesDB(e, from), from)
	}
}

// nodeCIDRs returns the Pod CIDRs of a dual-stack node. Those of even numbers do not touch each other.
func nodeCIDRs(n int) []PodCIDR {
	return cidrsOf(fmt.Sprint("node-", n), []netip.Addr{
		netip.AddrFrom4([4]byte{10, 64 + byte(n>>8), byte(n), 0}),
		netip.MustParseAddr(fmt.Sprintf("fd01::%x:%x00", n>>8, n&255)),
	})
}

// changedKeys returns the number of elements that an update writes, and whether the chains stay.
func changedKeys(before, after nft.Table) (count int, sameChains bool) {
	for name, set := range after.Sets {
		old := map[nft.Key]bool{}
		for _, k := range before.Sets[name].Keys {
			old[k] = true
		}
		for _, k := range set.Keys {
			if !old[k] {
				count++
			}
		}
	}
	before.Sets, after.Sets = nil, nil
	return count, before.Equal(after)
}

func TestCostOfPodCIDRsOnManyNodes(t *testing.T) {
	for _, stride := range []int{1, 2} {
		c := tenants()
		c.Policies = []Policy{{Namespace: "x", Ingress: &Isolation{[]Rule{{Peers: []Peer{{Namespaces: &Selector{}}}}}}}}
		for n := range 5000 {
			c.PodCIDRs = append(c.PodCIDRs, nodeCIDRs(stride*n)...)
		}
		e := enforcerOf(t, c)
		require.Empty(t, e.Problems())
		require.NotNil(t, e.Rules().isolated[ingress][addressesOf(db)[0]].admin.portTree.segments)

		before := e.want.Table
		e.Sink().Pods.Set(podAt(outside, "web"))
		count, sameChains := changedKeys(before, e.want.Table)
		require.True(t, sameChains)
		require.LessOrEqual(t, count, 6, "a new pod")

		before = e.want.Table
		e.Sink().PodCIDRs.Set(nodeCIDRs(stride * 5000)...)
		count, _ = changedKeys(before, e.want.Table)
		if stride == 1 {
			require.Less(t, count, 100, "a new node")
		}
	}
}

func TestPodCIDRsAreMergedOnlyForPoliciesThatNeedThem(t *testing.T) {
	c := tenants()
	denial := c.ClusterPolicies
	c.ClusterPolicies = []ClusterPolicy{}
	c.Policies = []Policy{{Namespace: "x", Ingress: &Isolation{[]Rule{{Peers: []Peer{{Pods: app("web")}}}}}}}
	e := enforcerOf(t, c)
	before := e.Rules()
	e.Sink().PodCIDRs.Set(nodeCIDRs(0)...)
	require.Same(t, before, e.Rules())
	require.Nil(t, e.index.merged)

	e.Sink().Policies.Replace(nil)
	require.True(t, reachesDB(e, "10.64.0.9"))
	e.Sink().ClusterPolicies.Replace(denial)
	require.False(t, reachesDB(e, "10.64.0.9"), "the first rules of a Deny have the earlier Pod CIDRs")
	e.Sink().PodCIDRs.Set(nodeCIDRs(1)...)
	require.False(t, reachesDB(e, "10.64.1.9"))
}

// The sets of a port tree would exceed their budget if each listed the known pods.
func TestUnknownPodsLeaveThePortTreeSmall(t *testing.T) {
	testenv.Long(t)
	c := large(5000)
	c.ClusterPolicies = hundred()
	c.PodCIDRs = []PodCIDR{
		{netip.MustParsePrefix("10.128.0.0/16"), "a", nil}, {netip.MustParsePrefix("fd01::/64"), "a", nil},
	}
	rules := Compile("here", c)
	require.NotNil(t, rules.isolated[ingress][c.Pods[0].Addresses[0]].admin.portTree.segments)
	for name, g := range rules.sets {
		if g.query != nil && g.query.expr != nil {
			require.LessOrEqual(t, len(g.members), 100*5*2, "%s: only the addresses that the policies select", name)
		}
	}
}
