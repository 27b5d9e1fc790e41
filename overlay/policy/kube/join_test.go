package kube

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

func TestNeedsOfPolicies(t *testing.T) {
	const block, named = `{"ipBlock":{"cidr":"10.0.0.0/8"}}`, `"ports":[{"port":"http"}]`
	none, own, all := map[string]bool{}, map[string]bool{"shop": true}, map[string]bool{anyNamespace: true}
	for spec, want := range map[string]map[string]bool{
		denyAll:  none,
		fromPods: own,
		`{"ingress":[{}],"egress":[{"ports":[{"port":53}]}]}`:                             none,
		`{"ingress":[{"from":[` + block + `],` + named + `}]}`:                            none,
		`{"egress":[{"to":[` + block + `]}]}`:                                             none,
		`{"policyTypes":["Ingress"],"egress":[{"to":[{"podSelector":{}}]}]}`:              none,
		`{"egress":[{"to":[{"podSelector":{}}],` + named + `}]}`:                          own,
		`{"egress":[{` + named + `}]}`:                                                    all,
		`{"egress":[{"to":[` + block + `],` + named + `}]}`:                               all,
		`{"ingress":[{"from":[{"namespaceSelector":{}}]},{"from":[{"podSelector":{}}]}]}`: all,
	} {
		n := needs{{"shop", "p"}: "former"}
		n.set(Convert(apiPolicy("shop", spec)))
		require.Equal(t, want, n.namespaces(), spec)
	}
}

func TestPodsOfOtherNodesAreWatchedOnDemand(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPod("db", "a"))
		c.put(apiPod("web", "b"))
		c.start(Options{})
		c.put(apiPolicy("shop", denyAll))
		c.has("db@a")
		require.Zero(c, c.lists()[allPods])

		for range 3 {
			c.put(apiPolicy("shop", fromPods))
			c.has("db@a", "web@b")
			c.pass(time.Second)
			c.delete(policies, "shop/p")
			c.pass(linger - time.Second)
		}
		require.Equal(c, 1, c.watches()[allPods])
		require.Equal(c, 1, c.lists()[allPods], "a policy that returns does not cost a list")
		c.pass(time.Second)
		require.Zero(c, c.watches()[allPods])
		c.has("db@a")

		c.delete(allPods, "shop/web")
		c.put(apiPod("new", "b"))
		c.put(apiPolicy("shop", fromPods))
		c.has("db@a", "new@b")
	})
}

func TestFirstListHasAllThatThePoliciesNeed(t *testing.T) {
	for _, last := range []string{ownPods, allPods, policies} {
		inCluster(t, func(c *cluster) {
			c.put(apiPod("db", "a"))
			c.put(apiPod("web", "b"))
			c.put(apiPolicy("shop", fromPods))
			c.hold(last, true)
			c.start(Options{})
			c.pass(time.Minute)
			require.Nil(c, c.pods, last)
			c.hold(last, false)
			c.has("db@a", "web@b")
		})
	}
	inCluster(t, func(c *cluster) {
		c.put(apiPod("db", "a"))
		c.put(apiPolicy("shop", fromPods))
		c.hold(allPods, true)
		c.start(Options{})
		c.put(apiPolicy("shop", denyAll))
		c.has("db@a")
	})
}

func TestLateListIsReportedAndDoesNotPreventIsolation(t *testing.T) {
	inCluster(t, func(c *cluster) {
		var reports []string
		c.put(apiPod("old", "a"))
		c.put(apiPod("web", "b"))
		c.start(Options{
			OnError: func(err error) { c.Errorf("OnError(%v)", err) },
			OnPeers: func(missing bool, err error) { reports = append(reports, fmt.Sprintf("%v %.80v", missing, err)) },
		})
		c.hold(allPods, true)
		c.put(apiPolicy("shop", fromPods))
		c.put(apiPod("new", "a", "10.0.0.2"))
		c.pass(maxHold)
		require.Equal(c, 2, c.policies, "the placeholder, and the policy")
		c.delete(allPods, "shop/old")
		c.has("new@a 10.0.0.2")

		c.pass(time.Minute)
		// The outdated list arrives, and its watch never sees these changes.
		c.api.Hold(func(r fakeapi.Request) bool { return r.Verb == "watch" && streamOf(r) == allPods })
		c.pass(0)
		c.has("new@a 10.0.0.2", "web@b")
		require.Equal(c, []string{
			"true <nil>", "true pods of other nodes: list pods at http://127.0.0.1: the first list is not comple", "false <nil>",
		}, reports)
	})
}

func TestErrorsOfPeersGoToOnErrorByDefault(t *testing.T) {
	inCluster(t, func(c *cluster) {
		var last error
		c.put(apiPod("db", "a"))
		c.start(Options{OnError: func(err error) { last = err }})
		c.hold(allPods, true)
		c.put(apiPolicy("shop", fromPods))
		c.pass(time.Minute)
		requireCode(c, last, codes.APIListLate, allPods)
		c.put(apiPolicy("shop", denyAll))
		c.pass(linger)
		require.NoError(c, last)
	})
}

// A StatefulSet moves its pod, while one watch lags.
func TestNameMovesBetweenNodes(t *testing.T) {
	for _, lagging := range []string{ownPods, allPods} {
		for _, nodes := range []string{"ab", "ba", "bab", "aba", "baba"} {
			inCluster(t, func(c *cluster) {
				c.put(apiPolicy("shop", fromPods))
				c.put(apiPod("stays", "a"))
				c.put(apiPod("db", nodes[:1]))
				c.start(Options{})
				c.hold(lagging, true)
				for i := 1; i < len(nodes); i++ {
					c.delete(allPods, "shop/db")
					c.put(apiPod("db", nodes[i:i+1]))
				}
				last := nodes[len(nodes)-1:]
				if last == "a" && lagging == allPods {
					c.has("stays@a", "db@a")
				}
				c.hold(lagging, false)
				c.has("stays@a", "db@"+last)
				c.delete(allPods, "shop/db")
				c.has("stays@a")
			})
		}
	}
}

func TestOptionsNeedTheNode(t *testing.T) {
	_, err := New(&rest.Config{Host: "http://127.0.0.1"}, Options{Publisher: &Publisher{}})
	require.ErrorContains(t, err, "Node is empty")
}
