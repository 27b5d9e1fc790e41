package kube

import (
	"context"
	"net/http"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/overlay/policy"
)

// The pods db and new are on this node. No Pod has unreportedIP yet.
const dbIP, newIP, webIP, badIP, unreportedIP = "10.0.0.2", "10.0.0.3", "10.0.1.2", "10.0.1.3", "10.0.1.4"

// checked calls check after each change, because the rules may reach the kernel at any of these moments.
type checked[T any] struct {
	policy.Objects[T]
	check func()
}

func (c checked[T]) Replace(all []T)  { c.Objects.Replace(all); c.check() }
func (c checked[T]) Set(some ...T)    { c.Objects.Set(some...); c.check() }
func (c checked[T]) Delete(some ...T) { c.Objects.Delete(some...); c.check() }

func allows(e *policy.Enforcer, from, to string) bool {
	return e.Rules().Allows(policy.TCP, netip.MustParseAddr(from), netip.AddrPortFrom(netip.MustParseAddr(to), 80))
}

// startEnforcer feeds an enforcer, which must allow web to db, and db to the node "b", at all times.
func (c *cluster) startEnforcer(objects ...fakeapi.Object) *policy.Enforcer {
	c.api.Put(apiDefinition("True", "v1beta1"), apiNode("b", "worker", ""), apiNamespace("shop", "tenant=shop"),
		apiNamespace("jail", "team=x"), apiNamespace("batch"),
		apiPod("db", "a", dbIP), apiPod("web", "b", webIP), labeled("jail/bad", "b", badIP))
	c.api.Put(objects...)

	e, err := policy.New(policy.Config{Node: "a", ClusterPolicies: true, PodCIDRs: true})
	require.NoError(c, err)
	check := func() {
		if e.Rules() != nil {
			assert.True(c, allows(e, webIP, dbIP) && allows(e, dbIP, "192.0.2.1"), "allowed traffic is cut:\n%v", e.Rules())
		}
	}

	sink := e.Sink()
	sink.PodCIDRs.Replace([]policy.PodCIDR{{Prefix: cidrOf("a")[0], Node: "a"}, {Prefix: cidrOf("b")[0], Node: "b"}})
	sink.Pods = checked[policy.Pod]{sink.Pods, check}
	sink.Namespaces = checked[policy.Namespace]{sink.Namespaces, check}
	sink.Policies = checked[policy.Policy]{sink.Policies, check}
	sink.ClusterPolicies = checked[policy.ClusterPolicy]{sink.ClusterPolicies, check}

	source, err := New(c.config(), Options{Node: "a", PodCIDRs: cidrOf})
	require.NoError(c, err)
	c.background(func(ctx context.Context) error { return source.Run(ctx, sink) })
	return e
}

// attachNew schedules and attaches the pod new.
func (c *cluster) attachNew(e *policy.Enforcer) {
	c.put(labeled("shop/new", "a", "", "app=web"))
	e.Attach(attachment("new", newIP))
}

// isWithheld reports whether the ADD of the pod new would wait for the source.
func (c *cluster) isWithheld(e *policy.Enforcer) bool {
	ctx, cancel := context.WithCancel(c.Context())
	cancel()
	return strings.Contains(e.Wait(ctx, attachment("new", newIP)).Error(), "not received the pod")
}

// obstacles returns the ways to delay some requests until end is called.
func obstacles() map[string]func(c *cluster, matches func(fakeapi.Request) bool) (end func()) {
	return map[string]func(*cluster, func(fakeapi.Request) bool) func(){
		"slow": func(c *cluster, matches func(fakeapi.Request) bool) func() {
			c.api.Hold(matches)
			return func() { c.holdScopes() }
		},
		"overloaded": func(c *cluster, matches func(fakeapi.Request) bool) func() {
			var over atomic.Bool
			c.api.Intercept(func(r fakeapi.Request) *fakeapi.Reply {
				if matches(r) && !over.Load() {
					return r.Refuse(http.StatusTooManyRequests)
				}
				return nil
			})
			return func() { over.Store(true) }
		},
	}
}

const inShop, guarded = `{"namespaces":{"matchLabels":{"tenant":"shop"}}}`, `{"namespaces":{"matchLabels":{"g":"x"}}}`

// Each change shuts out the pod bad, and needs a list to let other traffic go on.
func TestChangesNeverCutAllowedTraffic(t *testing.T) {
	tier := func(rules string) fakeapi.Object {
		return apiObject(clusterGroup+"/v1beta1", "ClusterNetworkPolicy", "p", "",
			`"spec":{"tier":"Admin","priority":1,"subject":`+inShop+`,`+rules+`}`)
	}
	const denyJail = `"ingress":[{"action":"Deny","from":[` + inTeamX + `]}]`
	none := apiNamespace("unused")

	for name, tc := range map[string]struct{ before, change fakeapi.Object }{
		"first policy":    {none, apiPolicy("shop", fromPods)},
		"edited policy":   {apiPolicy("shop", from(everyPod)), apiPolicy("shop", fromPods)},
		"pod label":       {apiPolicy("shop", webFromPods), labeled("shop/db", "a", dbIP, "app=web")},
		"Deny":            {none, tier(denyJail)},
		"namespace label": {apiTier(guarded, "Deny", inTeamX), apiNamespace("shop", "g=x")},
		"Pass": {
			none, tier(`"ingress":[{"action":"Pass","from":[` + inShop + `]},{"action":"Deny","from":[` + everywhere + `]}]`),
		},
		"Accept of nodes": {none, tier(denyJail +
			`,"egress":[{"action":"Accept","to":[{"nodes":{}}]},{"action":"Deny","to":[{"networks":["0.0.0.0/0"]}]}]`)},
	} {
		for way, obstruct := range obstacles() {
			t.Run(name+"/"+way, func(t *testing.T) {
				inCluster(t, func(c *cluster) {
					e := c.startEnforcer(tc.before)
					require.True(c, allows(e, badIP, dbIP))

					end := obstruct(c, func(r fakeapi.Request) bool { return scopeOf(r) != "" || r.Resource == allNodes })
					c.put(tc.change)
					c.put(labeled("batch/job", "a", ""))
					c.attachNew(e)
					c.pass(3 * time.Second)
					require.True(c, c.isWithheld(e))
					require.False(c, allows(e, badIP, newIP))

					end()
					c.pass(10 * time.Second)
					require.False(c, c.isWithheld(e))
					require.True(c, allows(e, webIP, newIP))
					for _, server := range []string{dbIP, newIP} {
						require.False(c, allows(e, badIP, server))
						require.False(c, allows(e, unreportedIP, server))
					}
				})
			})
		}
	}
}

func TestDenyDoesNotWaitForTheListOfAllPods(t *testing.T) {
	for way, obstruct := range obstacles() {
		inCluster(t, func(c *cluster) {
			e := c.startEnforcer()
			end := obstruct(c, func(r fakeapi.Request) bool { return scopeOf(r) == "*" })
			c.put(apiTier(inShop, "Deny", inTeamX))
			require.False(c, allows(e, badIP, dbIP), way)

			c.attachNew(e)
			c.pass(maxHold)
			require.False(c, c.isWithheld(e), way)
			require.False(c, allows(e, unreportedIP, newIP), "%s: a new pod fails closed from its first packet", way)

			c.pass(2 * linger)
			c.put(labeled("jail/late", "b", "10.0.1.9"))
			require.False(c, allows(e, "10.0.1.9", dbIP), way)

			end()
			c.pass(2 * time.Minute)
			require.False(c, allows(e, unreportedIP, dbIP), way)
			require.True(c, allows(e, webIP, newIP), way)
		})
	}
}

func TestDenyFailsClosedWithoutTheListOfItsPeers(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(apiNamespace("shop"), apiNamespace("jail", "team=x"), apiPod("db", "a", dbIP))
		v := c.startView(Options{PodCIDRs: cidrOf})
		c.holdScopes("*", "jail")
		c.put(apiTier(everywhere, "Deny", inTeamX))
		c.pass(maxHold - time.Millisecond)
		require.Empty(c, v.tiers.String())

		c.pass(time.Millisecond)
		require.Equal(c, "p", v.tiers.String())
		require.False(c, v.pods.get("shop/db").SkipUnknownPeers)
	})
}

func TestDenyWhoseDeletionIsHeldStillSparesUnknownPods(t *testing.T) {
	inCluster(t, func(c *cluster) {
		e := c.startEnforcer()
		c.holdScopes("*", "shop")
		c.put(apiTier(inShop, "Deny", inTeamX))
		c.put(apiPolicy("shop", fromPods))
		c.delete(clusterPlural, "p")

		require.False(c, allows(e, badIP, dbIP))
		require.True(c, allows(e, webIP, dbIP))
	})
}

// The kubelet reports a pod's IP only after its postStart hooks.
func TestStartedPodStaysAPeerDuringAHold(t *testing.T) {
	inCluster(t, func(c *cluster) {
		e := c.startEnforcer(apiPolicy("shop", fromPods))
		c.attachNew(e)
		require.True(c, allows(e, newIP, dbIP))

		c.holdScopes("*", "jail")
		c.put(apiTier(inShop, "Deny", inTeamX))
		require.True(c, allows(e, newIP, dbIP))
		require.True(c, allows(e, webIP, newIP))
	})
}

func TestHeldListOfPoliciesKeepsThePlaceholders(t *testing.T) {
	e, err := policy.New(policy.Config{Node: "a"})
	require.NoError(t, err)
	sink := e.Sink()
	sink.Pods.Replace(nil)
	sink.Namespaces.Replace(nil)
	sink.Policies.Replace(nil)
	e.Attach(attachment("new", newIP))

	sink.Policies = checked[policy.Policy]{sink.Policies, func() {
		require.False(t, allows(e, badIP, newIP), "the withheld pod is unprotected")
	}}
	j := newJoin(nil, sink)
	policySink{j}.Replace(nil)
	policySink{j}.Set(policy.Policy{Namespace: "shop", Name: "first", Ingress: &policy.Isolation{}})
	j.gateNamespaces(map[string]bool{"shop": true})

	j.releaseChanges()
	require.Empty(t, j.hold.changes)
}

// A kubelet can see a Pod before the agent does.
func TestPodThatIsAttachedBeforeItsEventWaitsForAHeldPolicy(t *testing.T) {
	for name, first := range map[string]fakeapi.Object{
		"NetworkPolicy": apiPolicy("shop", fromPods), "cluster policy": apiTier(inShop, "Deny", inTeamX),
	} {
		inCluster(t, func(c *cluster) {
			e := c.startEnforcer()
			c.holdScopes("*", "shop", "jail")
			c.put(first)

			e.Attach(attachment("new", newIP))
			require.False(c, allows(e, badIP, newIP), name)
			require.True(c, c.isWithheld(e), name)
		})
	}
}
