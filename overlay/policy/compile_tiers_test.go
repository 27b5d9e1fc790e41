package policy

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kernel/nft"
)

func podsOf(selector Selector) []ClusterPeer {
	return []ClusterPeer{{Namespaces: &Selector{}, Pods: selector}}
}

func networks(prefixes ...string) []ClusterPeer {
	var p ClusterPeer
	for _, text := range prefixes {
		p.Networks = append(p.Networks, netip.MustParsePrefix(text))
	}
	return []ClusterPeer{p}
}

// guarded returns the pods of shop, with rules of the tier Admin for the ingress of the database.
func guarded(rules ...ClusterRule) Cluster {
	return Cluster{
		Pods: shop().Pods, Namespaces: []Namespace{{Name: "x"}},
		ClusterPolicies: []ClusterPolicy{{Name: "guard", Tier: Admin, Pods: app("db"), Ingress: rules}},
	}
}

// hundred returns cluster policies for all pods, each with a rule for both directions. Their actions alternate, and
// their peers are applications of large. Every other pair has a port of its own.
func hundred() (all []ClusterPolicy) {
	for i := range 100 {
		r := ClusterRule{Action: []Action{Deny, Accept}[i%2], Peers: podsOf(app(fmt.Sprint("app-", i)))}
		if i%4 >= 2 {
			r.Ports = []Port{{Protocol: []Protocol{TCP, UDP}[i/4%2], Number: uint16(150 + 2*i)}}
		}
		all = append(all, ClusterPolicy{
			Name: fmt.Sprint("policy-", i), Tier: Admin, Priority: int32(i), Ingress: []ClusterRule{r}, Egress: []ClusterRule{r},
		})
	}
	return all
}

func TestFaultsOfClusterRulesFailClosed(t *testing.T) {
	unknown, all := Selector{{Key: "a", Operator: "Gt"}}, podsOf(nil)
	for want, rule := range map[string]ClusterRule{
		"domainNames":                      {Peers: all, Ports: tcp(1), Unsupported: "domainNames"},
		"has no peers":                     {},
		"peer 0: needs exactly one":        {Peers: []ClusterPeer{{}}},
		"peer 1: needs exactly one":        {Peers: append(podsOf(nil), ClusterPeer{Nodes: &Selector{}, Pods: app("a")})},
		`peer 0: label "a": operator "Gt"`: {Peers: []ClusterPeer{{Nodes: &unknown}}},
		"peer 0: the networks":             {Peers: networks("::ffff:10.0.0.0/104")},
		"ports[0]: protocol 0":             {Peers: all, Ports: []Port{{Number: 1}}},
		"ports[0]: nodes and networks":     {Peers: networks("10.0.0.0/8"), Ports: []Port{{Name: "http"}}},
	} {
		for action, effect := range map[Action]string{
			Accept: "is omitted", Deny: "denies all connections", Pass: "denies all connections",
		} {
			rule.Action = action
			e := enforcerOf(t, guarded(rule, ClusterRule{Action: Deny, Peers: podsOf(app("other"))}))
			require.False(t, e.Rules().admits(other, db), want)
			require.Equal(t, action == Accept, e.Rules().admits(outside, db), want)
			require.True(t, e.Rules().admits(other, web), want)
			require.Contains(t, requireProblem(t, e, codes.InvalidPolicy, "guard"), "ingress[0] "+effect+": "+want)
			e.Sink().Policies.Replace(nil)
			require.Len(t, e.Problems(), 1)
			e.Sink().ClusterPolicies.Replace(nil)
			require.Empty(t, e.Problems())
		}
	}
	require.False(t, Compile("here", guarded(ClusterRule{Action: "Log", Peers: podsOf(app("a"))})).admits(outside, db))
}

func TestUnknownLabelsFailClosed(t *testing.T) {
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	trusted := Match(map[string]string{"trusted": "yes"})
	c := guarded(ClusterRule{Action: Deny, Peers: podsOf(app("other"))})
	c.ClusterPolicies = append(c.ClusterPolicies, ClusterPolicy{
		Name: "sandbox", Tier: Baseline, Namespaces: Selector{{"trusted", DoesNotExist, nil}},
		Egress: []ClusterRule{{Action: Deny, Peers: networks("10.0.2.0/24")}},
	})
	pod := podAt(web, "web")
	pod.Namespace, c.Pods = "new", slices.Delete(c.Pods, web, web+1)
	e, a := enforcerOf(t, c), attachmentOf(pod)
	e.Attach(a)
	require.ErrorContains(t, e.Wait(ended, a), "not received the pod")
	require.False(t, e.Rules().admits(web, db), "it may be a denied peer")
	require.False(t, e.Rules().admits(other, web), "it may be the database")

	e.Sink().Pods.Set(pod)
	require.ErrorContains(t, e.Wait(ended, a), "not received the namespace")
	require.True(t, e.Rules().admits(web, db) && e.Rules().admits(other, web))
	require.False(t, e.Rules().admits(web, outside))
	standing, _ := e.Standing(pod.Addresses[0])
	require.Equal(t, Standing{Namespace: "new", Egress: true}, standing)

	n := Namespace{"new", NewLabels(map[string]string{trusted[0].Key: "yes"})}
	require.False(t, c.ClusterPolicies[1].MaySelect(n))
	e.Sink().Namespaces.Set(n)
	require.ErrorContains(t, e.Wait(ended, a), "has not written the rules")
	require.True(t, e.Rules().admits(web, outside))

	container := Attachment{ID: "not a pod", Addresses: addressesOf(other)}
	e.Attach(container)
	require.ErrorContains(t, e.Wait(ended, container), "has not written the rules")
	require.True(t, e.Rules().admits(other, db) && e.Rules().admits(other, outside))
}

func TestEnforcerWaitsForClusterPoliciesOnlyIfConfigured(t *testing.T) {
	sink := enforcerOf(t, shop()).Sink()
	require.True(t, sink.ClusterPolicies == nil && sink.Nodes == nil)

	e, err := New(Config{Node: "here", ClusterPolicies: true})
	require.NoError(t, err)
	Sink{Pods: e.Sink().Pods, Namespaces: e.Sink().Namespaces, Policies: e.Sink().Policies}.replace(shop())
	e.Sink().Nodes.Replace(nil)
	require.Nil(t, e.Rules())
	e.Sink().ClusterPolicies.Replace(nil)
	require.NotNil(t, e.Rules())
}

func TestClusterPoliciesWithoutAnEffectCostNothing(t *testing.T) {
	c := shop()
	without := layout{}.next(Compile("here", c), Config{})
	all := []ClusterRule{{Action: Pass, Peers: podsOf(nil)}}
	c.Namespaces, c.ClusterPolicies = []Namespace{{Name: "x"}}, []ClusterPolicy{
		{Name: "passes", Tier: Admin, Ingress: all, Egress: all},
		{Name: "elsewhere", Tier: Admin, Namespaces: app("a"), Ingress: []ClusterRule{{Action: Deny, Peers: podsOf(nil)}}},
		{Name: "overridden", Tier: Baseline, Pods: app("db"), Ingress: []ClusterRule{{Action: Deny, Peers: podsOf(nil)}}},
	}
	with := layout{}.next(Compile("here", c), Config{})
	for _, l := range []layout{with, without} {
		maps.DeleteFunc(l.Sets, func(name string, _ nft.Set) bool { return strings.HasPrefix(name, "policies_") })
	}
	require.True(t, with.Equal(without.Table))
}

func TestClusterPolicyBeyondTheBudgetFailsClosed(t *testing.T) {
	for _, action := range []Action{Accept, Deny, Pass} {
		c := guarded(ClusterRule{Action: Deny, Peers: podsOf(app("other"))})
		big := ClusterPolicy{Name: "big", Tier: Admin, Priority: -1, Pods: app("db")}
		for i := range 400 {
			big.Ingress = append(big.Ingress, ClusterRule{Action: action, Peers: podsOf(nearlyAll(i).Peers[0].Pods)})
		}
		c.Pods, c.ClusterPolicies = append(c.Pods, remotePods(1000)...), append(c.ClusterPolicies, big)
		e := enforcerOf(t, c)
		requireProblem(t, e, codes.PolicyOverLimit, "big")
		require.False(t, e.Rules().admits(other, db))
		require.Equal(t, action == Accept, e.Rules().admits(outside, db))
		require.True(t, e.Rules().admits(other, web))

		e.Sink().Pods.Replace(shop().Pods)
		require.Empty(t, e.Problems())
		require.True(t, e.Rules().admits(outside, db))
	}
}

func TestTenantsCannotStarveClusterPolicies(t *testing.T) {
	c := guarded(ClusterRule{Action: Deny, Peers: podsOf(app("other")), Ports: []Port{{Name: "sql"}}})
	c.Pods[db].Ports, c.ClusterPolicies[0].Pods = []NamedPort{{"sql", TCP, dbPort}}, nil
	for n := range 3 {
		a := netip.AddrFrom4([4]byte{10, 9, 0, byte(n)})
		pod := Pod{Namespace: fmt.Sprint(n), Node: "here", Addresses: []netip.Addr{a}}
		for port := range uint16(20_000) {
			pod.Ports = append(pod.Ports, NamedPort{"sql", TCP, uint16(n)*20_000 + port + 1})
		}
		c.Pods = append(c.Pods, pod)
		for i := range 1000 {
			c.Policies = append(c.Policies,
				Policy{pod.Namespace, fmt.Sprint(i), nil, &Isolation{[]Rule{{Peers: []Peer{{Pods: app(fmt.Sprint(i))}}}}}, nil})
		}
	}
	c.Policies = append(c.Policies, Policy{"x", "last", app("web"), rulesOf(1, nearlyAll), nil})
	rules := Compile("here", c)
	require.NotEmpty(t, rules.refused, "the budget of the namespaces is used up")
	require.False(t, slices.ContainsFunc(rules.refused, func(r refusal) bool { return r.cluster }))
	require.True(t, rules.admits(web, db))
	require.False(t, rules.admits(other, db))
}

// The rules are the same without a port tree, so it is dropped when its sets grow too large.
func TestPortTreesFollowTheBudget(t *testing.T) {
	var rules []ClusterRule
	for i := range 150 {
		rules = append(rules, ClusterRule{Action: Deny, Peers: podsOf(app(fmt.Sprint(i))), Ports: tcp(1000 + i)})
	}
	c := guarded(append(rules, ClusterRule{Action: Deny, Peers: podsOf(Selector{{"app", NotIn, []string{"web"}}})})...)
	e := enforcerOf(t, c)
	admin := func() *tierChain { return e.Rules().isolated[ingress][addressesOf(db)[0]].admin }
	require.NotEmpty(t, admin().portTree.segments)
	for part := range slices.Chunk(remotePods(600), 200) {
		e.Sink().Pods.Set(part...)
		c.Pods = append(c.Pods, part...)
	}
	require.Empty(t, admin().portTree.segments)
	require.Empty(t, e.Problems())
	require.True(t, enforcerOf(t, c).want.Equal(e.want.Table))
	require.Equal(t, Pass, e.Rules().portTreeResult(admin(), addressesOf(web)[0], connection{}), "the small part stays")
}
