package policy

import (
	"context"
	"fmt"
	"net/netip"
	"runtime"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func rulesOf(n int, rule func(i int) Rule) *Isolation {
	all := &Isolation{}
	for i := range n {
		all.Allow = append(all.Allow, rule(i))
	}
	return all
}

func tcp(port int) []Port { return []Port{{Protocol: TCP, Number: uint16(port)}} }

// nearlyAll has a list of all pods of its own.
func nearlyAll(i int) Rule {
	return Rule{
		[]Peer{{Namespaces: &Selector{}, Pods: Selector{{"app", NotIn, []string{fmt.Sprint(i)}}}}}, tcp(dbPort + i),
	}
}

// remotePods returns pods of other nodes.
func remotePods(n int) []Pod {
	return slices.DeleteFunc(large(n).Pods, func(p Pod) bool { return p.Node == "here" })
}

func TestRulesWithEqualPortsAreMerged(t *testing.T) {
	c := shop()
	c.Policies[0].Ingress = rulesOf(5000, func(i int) Rule {
		block := &Block{Prefix: netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(i >> 6), 2, byte(i << 1 & 127)}), 32)}
		return Rule{[]Peer{{Block: block}}, tcp(dbPort)}
	})
	e := enforcerOf(t, c)
	require.Empty(t, e.Problems())
	require.Len(t, e.Rules().sets, 1)
	require.True(t, e.Rules().admits(outside, db))
	require.False(t, e.Rules().admits(farWeb, db))
}

func TestLimitsConfineThePolicyAtFault(t *testing.T) {
	for lacking, rules := range map[resource]*Isolation{
		ruleCount: rulesOf(5001, func(i int) Rule { return Rule{Ports: tcp(i + 1)} }),
		setCount:  rulesOf(1001, nearlyAll),
		elements:  rulesOf(400, nearlyAll),
		comparisons: rulesOf(20_000, func(i int) Rule {
			return Rule{Peers: nearlyAll(i).Peers}
		}),
	} {
		c := shop()
		c.Pods = append(c.Pods, remotePods(1000)...)
		c.Policies = append(c.Policies, Policy{Namespace: "x", Name: "big", Ingress: rules})
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		e := enforcerOf(t, c)
		runtime.ReadMemStats(&after)
		require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(40<<20), lacking)
		require.True(t, e.Rules().admits(web, db), "the other policy of the pod holds")
		require.False(t, e.Rules().admits(other, db) || e.Rules().admits(web, other), "the policy isolates")
		requireProblem(t, e, codes.PolicyOverLimit, "x/big")
		require.Equal(t, lacking, e.Rules().refused[0].lacking)
	}
}

func TestLimitsFollowThePods(t *testing.T) {
	c, pods := shop(), remotePods(400)
	c.Policies = append(c.Policies, Policy{Namespace: "x", Name: "big", Ingress: rulesOf(200, nearlyAll)})
	e := enforcerOf(t, c)
	for part := range slices.Chunk(pods, 50) {
		e.Sink().Pods.Set(part...)
		c.Pods = append(c.Pods, part...)
		require.Equal(t, Compile("here", c).refused, e.Rules().refused)
	}
	require.False(t, e.Rules().admits(web, other))
	requireProblem(t, e, codes.PolicyOverLimit, "x/big")
	e.Sink().Pods.Delete(pods[:200]...)
	require.True(t, e.Rules().admits(web, other))
	require.Empty(t, e.Problems())
}

func TestSetCostsEqualANewMeasurement(t *testing.T) {
	testenv.Long(t)
	for seed := range 20 {
		e := enforcerOf(t, Cluster{})
		m := newModel(seed, e.Sink())
		for range 30 {
			m.step(e.Sink())
			fresh := enforcerOf(t, m.cluster()).index
			require.Equal(t, fresh.addresses, e.index.addresses)
			require.Equal(t, fresh.setCosts, e.index.setCosts, "seed %d", seed)
		}
	}
}

// One tenant has many small policies, in one namespace or in many.
func TestManyPoliciesShareALimit(t *testing.T) {
	for namespaces, kept := range map[int]int{1: 1000, 5: 2998} {
		c := shop()
		for n := range namespaces {
			namespace := fmt.Sprint("tenant", n)
			c.Pods = append(c.Pods,
				Pod{Namespace: namespace, Node: "here", Addresses: []netip.Addr{netip.AddrFrom4([4]byte{10, 9, 0, byte(n)})}})
			for i := range 1100 {
				c.Policies = append(c.Policies,
					Policy{namespace, fmt.Sprint(i), nil, &Isolation{[]Rule{{Peers: []Peer{{Pods: app(fmt.Sprint(i))}}}}}, nil})
			}
		}
		rules := Compile("here", c)
		require.True(t, rules.admits(web, db), "although its policy is larger than each of theirs")
		require.Len(t, rules.refused, 1100*namespaces-kept)
		slices.Reverse(c.Policies)
		require.Equal(t, rules.refused, Compile("here", c).refused)
	}
}

func TestProblemsAreAnnounced(t *testing.T) {
	announced := make(chan []error)
	e := enforcerOf(t, shop())
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go e.WatchProblems(ctx, func() { announced <- e.Problems() })
	for _, rules := range []*Isolation{{[]Rule{{Ports: []Port{{}}}}}, rulesOf(1001, nearlyAll)} {
		p := Policy{Namespace: "x", Name: "faulty", Ingress: rules}
		e.Sink().Policies.Set(p)
		require.Contains(t, fmt.Sprint(<-announced), "policy x/faulty")
		e.Sink().Policies.Delete(p)
		require.Empty(t, <-announced)
	}
}
