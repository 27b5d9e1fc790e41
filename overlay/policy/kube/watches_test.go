package kube

import (
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
)

func TestNewPodWaitsBrieflyForItsPeers(t *testing.T) {
	for name, end := range map[string]func(*cluster){
		"list":     func(c *cluster) { c.holdScopes() },
		"deadline": func(c *cluster) { c.pass(time.Millisecond) },
		"address":  func(c *cluster) { c.report("db", "10.0.0.2") },
	} {
		inCluster(t, func(c *cluster) {
			c.api.Put(apiPolicy("shop", fromPods), apiPolicy("other", fromPods))
			v := c.startView(Options{})
			c.holdScopes("shop")
			c.put(apiPod("db", "a"))
			c.put(labeled("other/bystander", "a", ""))
			c.pass(maxHold - time.Millisecond)
			require.Equal(c, "other/bystander", v.pods.String(), name)
			end(c)
			require.Equal(c, "other/bystander shop/db", v.pods.String(), name)
		})
	}
}

// tenant adds the namespace nI, whose policy admits its own pods, with a pod on the nodes "a" and "b".
func (c *cluster) tenant(i int) {
	namespace := fmt.Sprint("n", i)
	c.api.Put(apiPolicy(namespace, fromPods), labeled(namespace+"/far", "b", ""), labeled(namespace+"/near", "a", ""))
	c.pass(0)
}

func TestManyWatchesBecomeOneWithoutAGap(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(labeled("unrelated/far", "b", ""))
		for i := range maxWatches {
			c.tenant(i)
		}
		v := c.startView(Options{})
		require.Len(c, c.scopes(), maxWatches)

		c.holdScopes("*")
		c.tenant(maxWatches)
		require.Len(c, v.pods.all(), 2*(maxWatches+1), "a small watch serves the new pod meanwhile")
		c.put(labeled("n0/late", "b", ""))
		c.delete(allPods, "n1/far")
		c.api.Hold(func(r fakeapi.Request) bool { return scopeOf(r) == "*" && r.Verb == "watch" })
		c.pass(0)
		require.Contains(c, v.pods.objects, "unrelated/far")
		require.Contains(c, v.pods.objects, "n0/late", "the outdated list does not remove a pod")
		require.NotContains(c, v.pods.objects, "n1/far", "nor does it bring one back")
		c.holdScopes()
		c.pass(linger)
		require.Equal(c, []string{"*"}, c.scopes())

		lists := c.lists()[allPods]
		c.delete(allPods, "n0/near")
		c.pass(2 * linger)
		require.Equal(c, lists, c.lists()[allPods], "a count around the limit costs no lists")

		for i := range maxWatches {
			c.delete(allPods, fmt.Sprintf("n%d/near", i))
		}
		last := fmt.Sprint("n", maxWatches)
		c.holdScopes(last)
		c.pass(linger + time.Minute)
		require.Equal(c, []string{"*"}, c.scopes(), "its successor has no list yet")
		c.holdScopes()
		c.pass(handover + reviewPause)
		require.Equal(c, []string{last}, c.scopes())
		require.Equal(c, last+"/far "+last+"/near", v.pods.String())
	})
}

func TestCrowdedNodeStartsWithOneList(t *testing.T) {
	inCluster(t, func(c *cluster) {
		for i := range maxWatches + 1 {
			c.tenant(i)
		}
		var reason string
		c.startView(Options{OnAllPods: func(why string) { reason = why }})
		require.Equal(c, 1, c.lists()[allPods])
		require.Contains(c, reason, "too many watches")

		for i := range maxWatches {
			c.delete(allPods, fmt.Sprintf("n%d/near", i))
		}
		require.Empty(c, reason)
	})
}

func TestNamespaceWatchesArePreferredUpToTheLimit(t *testing.T) {
	inCluster(t, func(c *cluster) {
		for i := range maxWatches {
			c.api.Put(apiNamespace(fmt.Sprint("team", i), "team=x"))
		}
		c.api.Put(apiPod("db", "a"), labeled("team0/web", "b", "", "app=web"),
			apiPolicy("shop", from(`{`+inTeam+`,`+webPods+`}`)))
		v := c.startView(Options{})
		require.Len(c, c.scopes(), maxWatches)

		c.holdScopes("* app in (web)")
		c.tenant(0)
		c.pass(linger + time.Minute)
		require.Contains(c, v.pods.String(), "team0/web", "its watch stays until the successor has a list")

		c.holdScopes()
		c.pass(2 * time.Minute)
		require.Equal(c, []string{"* app in (web)", "n0"}, c.scopes(), "one watch by label is better than all Pods")
	})
}

func TestHostNetworkPodsAreFilteredOnTheServer(t *testing.T) {
	filters := func(r fakeapi.Request) bool {
		return strings.Contains(r.Query.Get("fieldSelector"), "spec.hostNetwork")
	}
	for _, oldServer := range []bool{false, true} {
		for _, spec := range []string{fromPods, from(everyPod)} {
			inCluster(t, func(c *cluster) {
				proxy := apiPod("proxy", "b")
				proxy.Spec.HostNetwork = true
				c.api.Put(proxy, apiPod("db", "a"), apiPod("web", "b"), apiPolicy("shop", spec))
				c.api.Intercept(func(r fakeapi.Request) *fakeapi.Reply {
					if oldServer && filters(r) {
						return r.Refuse(http.StatusBadRequest)
					}
					return nil
				})

				v := c.startView(Options{OnError: func(err error) { c.Errorf("OnError(%v)", err) }})
				require.Equal(c, "shop/db shop/web", v.pods.String())
				require.Equal(c, !oldServer, slices.ContainsFunc(c.api.Watches(), filters))
			})
		}
	}
}

func TestShortLivedPodsLeaveFewWatches(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.startView(Options{})
		for i := range 3 * maxWatches {
			c.tenant(i)
			c.delete(allPods, fmt.Sprintf("n%d/near", i))
			c.pass(time.Second)
		}
		require.Len(c, c.scopes(), 2*maxWatches)
		require.NotContains(c, c.scopes(), "*")
		require.NotContains(c, c.scopes(), "n0")
	})
}

// overlapping starts the watches "shop" and "* app in (web)".
func (c *cluster) overlapping() *view {
	c.api.Put(apiPod("db", "a"), apiPolicy("shop", from(`{"podSelector":{}}`, webAnywhere)),
		labeled("shop/far", "b", "", "app=web"))
	v := c.startView(Options{})
	require.Len(c, c.scopes(), 2)
	return v
}

func TestLaggingWatchDoesNotBringBackOldLabels(t *testing.T) {
	inCluster(t, func(c *cluster) {
		v := c.overlapping()
		c.holdScopes("shop")
		c.put(labeled("shop/far", "b", "", "app=web", "step=2"))
		c.put(labeled("shop/far", "b", "", "step=3"))
		require.Equal(c, labelsOf("app=web", "step=2"), v.pods.get("shop/far").Labels)
		c.holdScopes()
		require.Equal(c, labelsOf("step=3"), v.pods.get("shop/far").Labels)
		c.delete(allPods, "shop/far")
		require.Equal(c, "shop/db", v.pods.String())
	})
}

func TestPeerThatMovesBetweenWatchesIsNeverMissing(t *testing.T) {
	const dbAnywhere = `{"namespaceSelector":{},"podSelector":{"matchLabels":{"app":"db"}}}`
	inCluster(t, func(c *cluster) {
		terminating := labeled("one/terminating", "b", "", "app=web")
		terminating.DeletionTimestamp = &metav1.Time{Time: time.Now()}
		c.api.Put(apiPod("db", "a"), apiPolicy("shop", from(webAnywhere, dbAnywhere)), terminating,
			labeled("one/moves", "b", "", "app=web"), labeled("one/leaves", "b", "", "app=web"))
		v := c.startView(Options{})
		c.holdScopes("* app in (db)")
		c.put(labeled("one/moves", "b", "", "app=db"))
		c.put(labeled("one/leaves", "b", ""))
		c.delete(allPods, "one/terminating")
		c.pass(transit - time.Millisecond)
		require.Equal(c, "one/leaves one/moves shop/db", v.pods.String())
		c.holdScopes()
		require.Equal(c, labelsOf("app=db"), v.pods.get("one/moves").Labels)
		c.pass(time.Millisecond)
		require.Equal(c, "one/moves shop/db", v.pods.String())
	})
}

func TestPeerThatNoOtherWatchCanGetGoesAtOnce(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(apiPod("db", "a"), apiPolicy("shop", from(`{"podSelector":{}}`, webAnywhere)),
			labeled("one/far", "b", "", "app=web"))
		v := c.startView(Options{})
		c.put(labeled("one/far", "b", ""))
		require.Equal(c, "shop/db", v.pods.String())
	})
}

func TestOverlappingWatchesFollowARestore(t *testing.T) {
	inCluster(t, func(c *cluster) {
		v := c.overlapping()
		restore := c.api.Backup()
		c.put(labeled("shop/lost", "b", "", "app=web"))
		c.delete(allPods, "shop/far")
		require.Equal(c, "shop/db shop/lost", v.pods.String())
		c.pass(time.Minute)
		restore()
		c.api.EndWatches(errors.New("connection reset"))
		c.pass(time.Minute)
		require.Equal(c, "shop/db shop/far", v.pods.String())
	})
}

func withoutSandbox(p *corev1.Pod) *corev1.Pod {
	p.Status.Conditions = append(p.Status.Conditions,
		corev1.PodCondition{Type: corev1.PodReadyToStartContainers, Status: corev1.ConditionFalse})
	return p
}

// After a reboot, a Pod lists its former address until it has a new sandbox. The new owner may be in no watch.
func TestAddressOfAnEndedSandboxIsNoPeer(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(apiPolicy("shop", fromPods), withoutSandbox(apiPod("db", "a", "10.0.0.2")),
			withoutSandbox(apiPod("gone", "b", "10.0.0.3")),
			withoutSandbox(published(apiPod("back", "b", "10.0.0.4"), "10.0.0.4 instead of 10.0.0.4")))
		c.publish(attachment("db", "10.0.0.2"))
		c.has("db@a 10.0.0.2", "gone@b", "back@b 10.0.0.4")
		c.wrote("db: 10.0.0.2 instead of 10.0.0.2")
		c.put(published(apiPod("db", "a", "10.0.0.2"), "10.0.0.2 instead of 10.0.0.2")) // the kubelet reports the sandbox
		c.wrote("db: withdrawn")
	})
}

// A finalizer can keep such a Pod for long. If its node has joined again with another Pod CIDR, the IP's next owner is
// on another node, and would be isolated here in its place.
func TestALocalPodThatNeverRunsAgainHasNoAddress(t *testing.T) {
	terminating := func(p *corev1.Pod) *corev1.Pod {
		p.DeletionTimestamp = &metav1.Time{Time: time.Now()}
		return p
	}

	inCluster(t, func(c *cluster) {
		c.api.Put(
			terminating(withoutSandbox(apiPod("over", "a", "10.0.0.2"))),
			withoutSandbox(apiPod("restarting", "a", "10.0.0.3")),
			terminating(apiPod("stopping", "a", "10.0.0.4")),
		)
		c.publish()
		c.has("over@a", "restarting@a 10.0.0.3", "stopping@a 10.0.0.4")
	})
}

// The node has joined again with another Pod CIDR, which the agent may learn before or after its Pods.
func TestAWaitingPodLosesTheAddressesOfAFormerPodCIDR(t *testing.T) {
	for name, before := range map[string][]netip.Prefix{
		"known": podCIDRs("a"), "late": nil, "changed": {netip.MustParsePrefix("10.0.9.0/24")},
	} {
		t.Run(name, func(t *testing.T) {
			inCluster(t, func(c *cluster) {
				var cidrs atomic.Pointer[[]netip.Prefix]
				cidrs.Store(&before)
				c.api.Put(
					withoutSandbox(apiPod("both", "a", "10.0.9.2", "fd09::2")),
					withoutSandbox(apiPod("one", "a", "10.0.9.3", "fd00::3")),
					apiPod("running", "a", "10.0.9.4"),
				)
				c.start(Options{PodCIDRs: func(string) []netip.Prefix { return *cidrs.Load() }})

				now := podCIDRs("a")
				cidrs.Store(&now)
				c.pass(2 * reviewPause)
				c.has("both@a", "one@a fd00::3", "running@a 10.0.9.4")
			})
		})
	}
}

func TestAFormerAddressNeedsNoWatchOfAllPods(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(withoutSandbox(labeled("shop/db", "a", "10.0.9.2")), apiPolicy("shop", from(everyPod)))
		v := c.startView(Options{PodCIDRs: cidrOf})
		require.Equal(c, "shop/db", v.pods.String())
		require.Empty(c, c.scopes())
	})
}

func TestPublisherServesThePoliciesOfOtherNodes(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(apiPod("web", "a"), apiPolicy("elsewhere", from(everyPod)))
		c.publish(attachment("web", "10.0.0.2"))
		c.wrote("web: 10.0.0.2")
		require.Empty(c, c.scopes())
	})
}
