package kube

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/overlay/policy"
)

func TestPolicyWaitsBrieflyForItsPeers(t *testing.T) {
	for name, end := range map[string]func(*cluster){
		"list":     func(c *cluster) { c.holdScopes() },
		"deadline": func(c *cluster) { c.pass(time.Millisecond) },
	} {
		inCluster(t, func(c *cluster) {
			c.api.Put(apiPod("db", "a", "10.0.0.2"), apiPod("web", "b", "10.0.1.2"), apiPolicy("shop", denyAll))
			v := c.startView(Options{})
			c.holdScopes("shop")
			successor := apiPolicy("shop", fromPods)
			successor.Name = "successor"
			c.put(successor)
			c.delete(policies, "shop/p")
			c.pass(maxHold - time.Millisecond)
			require.Equal(c, "shop/p", v.policies.String(), name)
			end(c)
			require.Equal(c, "shop/successor", v.policies.String(), name)
		})
	}
}

func TestPolicyDoesNotWaitForAForbiddenList(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPod("db", "a", "10.0.0.2"))
		v := c.startView(Options{})
		c.do(func() { c.refused["/shop/pods"] = http.StatusForbidden })
		c.put(apiPolicy("shop", fromPods))
		require.Equal(c, "shop/p", v.policies.String())
	})
}

const everywhere, inTeamX = `{"namespaces":{}}`, `{"namespaces":{"matchLabels":{"team":"x"}}}`

func TestFirstPodUnderADenyWaitsForTheListOfAllPods(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(apiNamespace("shop"), apiPod("web", "b", "10.0.1.2"), apiTier(everywhere, "Deny", inTeamX))
		v := c.startView(Options{PodCIDRs: cidrOf})
		c.holdScopes("*")
		c.put(apiPod("db", "a"))
		c.pass(maxHold - time.Millisecond)
		require.Empty(c, v.pods.String())
		c.holdScopes()
		require.Equal(c, "shop/db shop/web", v.pods.String())
	})
}

// Under its new labels, the pod would deny the peers that are not listed yet.
func TestRelabeledPodWaitsBrieflyForItsPeers(t *testing.T) {
	for name, end := range map[string]func(*cluster){
		"list":     func(c *cluster) { c.holdScopes() },
		"deadline": func(c *cluster) { c.pass(time.Millisecond) },
	} {
		inCluster(t, func(c *cluster) {
			c.api.Put(labeled("shop/db", "a", "10.0.0.2", "app=db"), apiPolicy("shop", webFromPods))
			v := c.startView(Options{})
			c.holdScopes("shop")
			c.put(labeled("shop/db", "a", "10.0.0.2", "app=web"))
			c.put(labeled("shop/db", "a", "10.0.0.3", "app=web", "step=2"))
			c.put(labeled("other/bystander", "a", ""))
			c.pass(maxHold - time.Millisecond)
			require.Equal(c, "other/bystander shop/db", v.pods.String(), name)
			require.Equal(c, labelsOf("app=db"), v.pods.get("shop/db").Labels, name)
			require.Equal(c, "10.0.0.3", v.pods.get("shop/db").Addresses[0].String(), "only the labels wait")
			end(c)
			require.Equal(c, labelsOf("app=web", "step=2"), v.pods.get("shop/db").Labels, name)
		})
	}
}

func TestRelabeledPodWaitsForAListThatANewPodHasRequested(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(labeled("shop/db", "a", "10.0.0.2"), apiPolicy("shop", webFromPods))
		v := c.startView(Options{})
		c.holdScopes("shop")
		c.put(labeled("shop/new", "a", "", "app=web"))
		c.put(labeled("shop/db", "a", "10.0.0.2", "app=web"))
		require.Equal(c, labelsOf(), v.pods.get("shop/db").Labels)
		c.holdScopes()
		require.Equal(c, labelsOf("app=web"), v.pods.get("shop/db").Labels)
	})
}

func TestSuccessorOfAPodDoesNotGetItsHeldLabels(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(labeled("shop/db", "a", "10.0.0.2", "app=db"), apiPolicy("shop", webFromPods))
		v := c.startView(Options{})
		c.holdScopes("shop")
		c.put(labeled("shop/db", "a", "10.0.0.2", "app=web"))
		successor := labeled("shop/db", "a", "10.0.0.3", "app=web")
		successor.UID = "successor"
		c.put(successor)
		require.Equal(c, labelsOf("app=web"), v.pods.get("shop/db").Labels)
	})
}

// Without its new policy, the pod would be unprotected.
func TestLabelsDoNotOvertakeAHeldPolicy(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(labeled("shop/db", "a", "10.0.0.2", "app=db"), labeled("shop/web", "a", "10.0.0.3", "app=web"))
		v := c.startView(Options{})
		c.holdScopes("shop")
		c.put(apiPolicy("shop", webFromPods))
		c.put(labeled("shop/db", "a", "10.0.0.2", "app=web"))
		require.Equal(c, labelsOf("app=db"), v.pods.get("shop/db").Labels)
		c.holdScopes()
		require.Equal(c, "shop/p", v.policies.String())
		require.Equal(c, labelsOf("app=web"), v.pods.get("shop/db").Labels)
	})
}

func TestOnlyAClusterWideChangeHoldsOtherNamespaces(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(apiPod("db", "a", "10.0.0.2"), labeled("other/busy", "a", "10.0.0.3"))
		v := c.startView(Options{})
		c.holdScopes("other")
		c.put(apiPolicy("other", fromPods))
		c.put(apiPolicy("shop", denyAll))
		c.put(apiPod("new", "a"))
		require.Equal(c, "shop/p", v.policies.String())
		require.Equal(c, "other/busy shop/db shop/new", v.pods.String())

		c.report("new", "10.0.0.4")
		c.put(apiClusterPolicy("successor", acceptNetworks))
		c.delete(policies, "shop/p")
		require.Equal(c, "shop/p", v.policies.String(), "it stays until its successor is in force")
		c.holdScopes()
		require.Equal(c, "other/p", v.policies.String())
	})
}

func TestFurtherChangesDoNotProlongAHold(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(apiPod("db", "a", "10.0.0.2"), labeled("other/busy", "a", "10.0.0.3"))
		v := c.startView(Options{})
		c.holdScopes("other", "shop")
		c.put(apiPolicy("other", fromPods))
		c.put(apiClusterPolicy("p", acceptNetworks))
		c.pass(maxHold / 2)
		c.put(apiPolicy("shop", fromPods))
		c.pass(maxHold / 2)
		require.Equal(c, "p", v.tiers.String())

		c.delete(clusterPlural, "p")
		require.Empty(c, v.tiers.String(), "nothing waits twice for the same list")
	})
}

func TestHeldPodDoesNotStartBeforeALaterPolicy(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(apiPolicy("shop", fromPods))
		v := c.startView(Options{})
		c.holdScopes("shop")
		c.put(apiPod("db", "a"))
		c.pass(maxHold / 2)
		later := apiPolicy("shop", denyAll)
		later.Name = "later"
		c.put(later)
		c.pass(maxHold / 2)
		require.Equal(c, "shop/db", v.pods.String())
		require.Equal(c, "shop/later shop/p", v.policies.String())
	})
}

func TestPodDoesNotStartUnderItsOldLabels(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(labeled("shop/db", "a", ""), apiPolicy("shop", webFromPods))
		v := c.startView(Options{})
		c.holdScopes("shop")
		c.put(labeled("shop/db", "a", "", "app=web"))
		require.Empty(c, v.pods.String())
		c.holdScopes()
		require.Equal(c, labelsOf("app=web"), v.pods.get("shop/db").Labels)
	})
}

// In the other order, no policy would select the pod for a moment.
func TestNarrowedPolicyDoesNotOvertakeHeldLabels(t *testing.T) {
	inCluster(t, func(c *cluster) {
		wide := apiPolicy("shop", denyAll)
		wide.Name = "wide"
		c.api.Put(labeled("shop/db", "a", "10.0.0.2"), apiPolicy("shop", webFromPods), wide)
		v := c.startView(Options{})
		c.holdScopes("shop")
		c.put(labeled("shop/db", "a", "10.0.0.2", "app=web"))
		narrow := apiPolicy("shop", `{`+webPods+`}`)
		narrow.Name = "wide"
		c.put(narrow)
		require.Empty(c, v.policies.get("shop/wide").Pods)
		c.holdScopes()
		require.NotEmpty(c, v.policies.get("shop/wide").Pods)
		require.Equal(c, labelsOf("app=web"), v.pods.get("shop/db").Labels)
	})
}

func TestUnchangedNamespaceHoldsNoPolicy(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(apiNamespace("shop"), labeled("other/busy", "a", "10.0.0.3"))
		v := c.startView(Options{})
		c.holdScopes("other")
		c.put(apiPolicy("other", fromPods))
		annotated := apiNamespace("shop")
		annotated.Annotations = map[string]string{"owner": "sales"}
		c.put(annotated)
		c.put(apiPolicy("shop", denyAll))
		require.Equal(c, "shop/p", v.policies.String())
	})
}

func TestOnlyASelectedNamespaceLabelHoldsOtherNamespaces(t *testing.T) {
	const fromTeamX = `{"ingress":[{"from":[{"namespaceSelector":{"matchLabels":{"team":"x"}}}]}]}`
	relabel := func(label string) func(*cluster) {
		return func(c *cluster) { c.put(apiNamespace("preview", label)) }
	}

	for name, test := range map[string]struct {
		selector fakeapi.Object
		change   func(*cluster)
		holds    bool
	}{
		"created": {apiPolicy("third", fromTeamX), func(c *cluster) { c.put(apiNamespace("new", "team=x")) }, false},
		"deleted": {apiPolicy("third", fromTeamX), func(c *cluster) { c.delete("namespaces", "preview") }, false},

		"another label":   {apiPolicy("third", fromTeamX), relabel("team=y"), false},
		"peer":            {apiPolicy("third", fromTeamX), relabel("team=x"), true},
		"former peer":     {apiPolicy("other", fromTeamX), relabel("team=x"), true},
		"cluster peer":    {apiTier(everywhere, "Accept", inTeamX), relabel("team=x"), true},
		"cluster subject": {apiTier(inTeamX, "Accept", everywhere), relabel("team=x"), true},
	} {
		inCluster(t, func(c *cluster) {
			c.api.Put(apiNamespace("preview"), apiNamespace("other"), labeled("other/busy", "a", "10.0.0.3"), test.selector)
			v := c.startView(Options{})
			c.holdScopes("other")
			c.put(apiPolicy("other", fromPods))

			test.change(c)
			c.put(apiPolicy("shop", denyAll))
			require.Equal(c, test.holds, !strings.Contains(v.policies.String(), "shop/p"), name)
		})
	}
}

func TestABatchOfPoliciesIsHeldByNamespace(t *testing.T) {
	j := &join{policies: map[string]map[string]policy.Policy{}, needs: needs{}}
	j.sink.Policies = &record[policy.Policy]{}
	batch := []policy.Policy{{Namespace: "a"}, {Namespace: "b"}}
	policySink{j}.Set(batch...)
	policySink{j}.Delete(batch...)

	require.True(t, j.hold.affects("a"))
	require.True(t, j.hold.affects("b"))
	require.False(t, j.hold.affects("c"))
}

const webFromPods = `{` + webPods + `,"ingress":[{"from":[{"podSelector":{}}]}]}`

func labelsOf(labels ...string) policy.Labels { return policy.NewLabels(labelMap(labels)) }
