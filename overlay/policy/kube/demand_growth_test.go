package kube

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay/policy"
)

// many is about the number of requirements that fit into an object of the API server.
const many = 60_000

// crowdedJoin has 5,000 namespaces, and 110 running pods in the namespace "tenant".
func crowdedJoin() *join {
	j := newJoin(&run{Source: &Source{}}, policy.Sink{})
	j.policies, j.needs = map[string]map[string]policy.Policy{}, needs{}

	j.namespaces = map[string]policy.Namespace{}
	for i := range 5000 {
		name := fmt.Sprint("n", i)
		labels := policy.NewLabels(map[string]string{"name": name, "team": fmt.Sprint(i / maxWatches)})
		j.namespaces[name] = policy.Namespace{Name: name, Labels: labels}
	}

	j.own.pods = map[key]*entry{}
	for i := range 110 {
		e := &entry{Pod: policy.Pod{Namespace: "tenant", Name: fmt.Sprint(i)}}
		j.own.pods[entryKey(e)] = e
	}
	return j
}

// Each case takes a fraction of a second. It takes minutes if a step is quadratic in the size of the policy, or is
// repeated for each namespace or pod.
func TestALargePolicyDoesNotStallTheSource(t *testing.T) {
	selector := func(key, value string) *policy.Selector {
		return &policy.Selector{{Key: key, Operator: policy.In, Values: []string{value}}}
	}

	var required, forbidden policy.Selector
	var distinct, scattered []policy.Peer
	for i := range many {
		required = append(required, policy.Requirement{Key: fmt.Sprint("k", i), Operator: policy.Exists})
		forbidden = append(forbidden, policy.Requirement{Key: fmt.Sprint("k", i), Operator: policy.DoesNotExist})
		distinct = append(distinct, policy.Peer{Namespaces: selector("team", "0"), Pods: *selector("app", fmt.Sprint(i))})
		scattered = append(scattered, policy.Peer{Namespaces: selector("name", fmt.Sprint(i))})
	}
	forbidden = append(forbidden, *selector("name", "n0")...)

	for name, peers := range map[string][]policy.Peer{
		"pod selector":        {{Namespaces: &policy.Selector{}, Pods: required}},
		"namespace selector":  {{Namespaces: &forbidden}},
		"pod selectors":       distinct,
		"namespace selectors": scattered,
	} {
		t.Run(name, func(t *testing.T) {
			j := crowdedJoin()
			policySink{j}.record([]policy.Policy{
				{Namespace: "tenant", Name: "large", Ingress: &policy.Isolation{Allow: []policy.Rule{{Peers: peers}}}},
			})

			began := time.Now()
			for _, e := range j.own.pods { // as while a list is missing
				require.Equal(t, map[scope]bool{{}: true}, j.demandOf(e).scopes)
			}
			t.Log(time.Since(began))
			require.Less(t, time.Since(began), time.Minute)

			names, few := (&survey{join: j, author: "shop"}).selectNamespaces(*selector("name", "n7"))
			require.True(t, few, "the policies of others still get narrow watches")
			require.Equal(t, []string{"n7"}, names)
		})
	}
}
