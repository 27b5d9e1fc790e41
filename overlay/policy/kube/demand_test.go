package kube

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/overlay/policy"
)

// A view is a sink for all kinds, on the node "a".
type view struct {
	pods       record[policy.Pod]
	namespaces record[policy.Namespace]
	policies   record[policy.Policy]
	tiers      record[policy.ClusterPolicy]
}

// cidrOf gives the node "a" 10.0.0.0/24, "b" 10.0.1.0/24, and so on.
func cidrOf(node string) []netip.Prefix {
	return []netip.Prefix{netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 0, node[0] - 'a', 0}), 24)}
}

// startView starts a source. With Options.PodCIDRs, the sink takes Pod CIDRs.
func (c *cluster) startView(o Options) *view {
	v := &view{}
	v.pods.name = func(p policy.Pod) string { return p.Namespace + "/" + p.Name }
	v.namespaces.name = func(n policy.Namespace) string { return n.Name }
	v.policies.name = func(p policy.Policy) string { return p.Namespace + "/" + p.Name }
	v.tiers.name = func(p policy.ClusterPolicy) string { return p.Name }
	sink := policy.Sink{
		Pods: &v.pods, Namespaces: &v.namespaces, Policies: &v.policies, ClusterPolicies: &v.tiers,
		Nodes: ignored[policy.Node]{},
	}
	if o.PodCIDRs != nil {
		sink.PodCIDRs = ignored[policy.PodCIDR]{}
	}
	o.Node = "a"
	c.api.Put(apiDefinition("True", "v1beta1"))
	source, err := New(c.config(), o)
	require.NoError(c, err)
	c.background(func(ctx context.Context) error { return source.Run(ctx, sink) })
	return v
}

func (r *record[T]) all() []T {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Collect(maps.Values(r.objects))
}

func (r *record[T]) get(name string) T {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.objects[name]
}

// scopeOf returns "NAMESPACE LABELS" for a request for the Pods of other nodes, with "*" for all namespaces.
func scopeOf(r fakeapi.Request) string {
	if streamOf(r) != allPods {
		return ""
	}
	namespace := r.Namespace
	if namespace == "" {
		namespace = "*"
	}
	return strings.TrimSpace(namespace + " " + r.Query.Get("labelSelector"))
}

func (c *cluster) scopes() (all []string) {
	for _, r := range c.api.Watches() {
		if s := scopeOf(r); s != "" {
			all = append(all, s)
		}
	}
	slices.Sort(all)
	return all
}

func (c *cluster) holdScopes(scopes ...string) {
	c.api.Hold(func(r fakeapi.Request) bool { return slices.Contains(scopes, scopeOf(r)) })
	c.pass(0)
}

// labeled returns the Pod NAMESPACE/NAME with labels such as "app=web".
func labeled(name, node, address string, labels ...string) *corev1.Pod {
	namespace, name, _ := strings.Cut(name, "/")
	p := apiPod(name, node, strings.Fields(address)...)
	p.Namespace, p.Labels = namespace, labelMap(labels)
	return p
}

func apiNamespace(name string, labels ...string) *corev1.Namespace {
	return &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: name, Labels: labelMap(labels)}}
}

func labelMap(labels []string) map[string]string {
	all := map[string]string{}
	for _, label := range labels {
		name, value, _ := strings.Cut(label, "=")
		all[name] = value
	}
	return all
}

func from(peers ...string) string { return `{"ingress":[{"from":[` + strings.Join(peers, ",") + `]}]}` }

const (
	webPods     = `"podSelector":{"matchLabels":{"app":"web"}}`
	everyPod    = `{"namespaceSelector":{}}`
	webAnywhere = `{"namespaceSelector":{},` + webPods + `}`
	inTeam      = `"namespaceSelector":{"matchLabels":{"team":"x"}}`
)

func TestPoliciesWatchOnlyTheirPeers(t *testing.T) {
	expression := func(text string) string {
		return from(`{"namespaceSelector":{},"podSelector":{"matchExpressions":[` + text + `]}}`)
	}
	const named, inMany = `"ports":[{"port":"http"}]`, `"namespaceSelector":{"matchLabels":{"size":"many"}}`
	const hasApp = `{"key":"app","operator":"Exists"}`
	for _, tc := range []struct{ namespace, spec, want string }{
		{"elsewhere", fromPods, ""},
		{"shop", `{` + webPods + `,"ingress":[{"from":[{"podSelector":{}}]}]}`, ""},
		{"shop", from(`{` + webPods + `}`), "shop"},
		{"shop", from(everyPod), ""},
		{"shop", `{"ingress":[{"from":[` + everyPod + `],` + named + `}]}`, ""},
		{"shop", `{"egress":[{"to":[` + everyPod + `],` + named + `}]}`, "*"},
		{"shop", `{"egress":[{` + named + `}]}`, "*"},
		{"shop", from(webAnywhere), "* app in (web)"},
		{"shop", from(`{` + inTeam + `}`), "one; shop"},
		{"shop", from(`{`+inTeam+`,`+webPods+`}`, `{"podSelector":{}}`), "one app in (web); shop"},
		{"shop", from(`{` + inMany + `,` + webPods + `}`), "* app in (web)"},
		{"shop", from(`{` + inMany + `}`), "*"},
		{"shop", from(`{"namespaceSelector":{"matchLabels":{"team":"none"}}}`), ""},
		{"shop", expression(`{"key":"app","operator":"DoesNotExist"}`), "*"},
		{"shop", expression(hasApp + `,{"key":"k","operator":"In","values":["not valid!"]}`), "* app"},
		{"shop", expression(`{"key":"k","operator":"In","values":["v"` + strings.Repeat(`,"v"`, maxSelector) + `]}`), "*"},
	} {
		inCluster(t, func(c *cluster) {
			c.api.Behave(fakeapi.Behavior{})
			c.api.Put(apiNamespace("shop", "team=x"), apiNamespace("one", "team=x"), labeled("shop/db", "a", "10.0.0.2"))
			for i := range maxWatches + 1 {
				c.api.Put(apiNamespace(fmt.Sprint("n", i), "size=many"))
			}
			c.api.Put(apiPolicy(tc.namespace, tc.spec))
			var reason string
			v := c.startView(Options{PodCIDRs: cidrOf, OnAllPods: func(why string) { reason = why }})
			require.Equal(c, tc.want, strings.Join(c.scopes(), "; "), tc.spec)
			require.Equal(c, tc.want == "*", strings.HasPrefix(reason, "NetworkPolicy shop/p "), "%s: %s", tc.spec, reason)
			require.Equal(c, "shop/db", v.pods.String())
			for _, r := range c.api.Requests() {
				require.False(c, r.Resource == allPods && scopeOf(r) != "*" && r.Streamed(), "small lists are plain")
			}
		})
	}
}

func apiTier(subject, action, peer string) fakeapi.Object {
	return apiObject(clusterGroup+"/v1beta1", "ClusterNetworkPolicy", "p", "", fmt.Sprintf(
		`"spec":{"tier":"Admin","priority":1,"subject":%s,"ingress":[{"action":%q,"from":[%s]}]}`, subject, action, peer))
}

func TestClusterPoliciesWatchWhatTheyCouldDeny(t *testing.T) {
	const all, team = `{"namespaces":{}}`, `{"namespaces":{"matchLabels":{"team":"x"}}}`
	const nobody = `{"namespaces":{"matchLabels":{"team":"none"}}}`
	for _, tc := range []struct{ subject, action, peer, withCIDRs, without string }{
		{all, "Accept", team, "shop", "shop"},
		{all, "Accept", all, "", "*"},
		{all, "Deny", all, "", "*"},
		{all, "Deny", team, "*", "*"},
		{team, "Pass", team, "*", "*"},
		{nobody, "Accept", team, "", ""},
		{nobody, "Deny", team, "", "*"}, // without Pod CIDRs, its first local pod would be open until the list is complete
		{`{"unknown":{}}`, "Deny", team, "*", "*"},
	} {
		for i, o := range []Options{{PodCIDRs: cidrOf}, {}} {
			inCluster(t, func(c *cluster) {
				c.api.Put(apiNamespace("shop", "team=x"), labeled("shop/db", "a", ""), apiTier(tc.subject, tc.action, tc.peer))
				c.startView(o)
				require.Equal(c, []string{tc.withCIDRs, tc.without}[i], strings.Join(c.scopes(), "; "), tc)
			})
		}
	}
}

func TestAllPodsNeedAWatchOutsideThePodCIDRs(t *testing.T) {
	for _, arrives := range []bool{true, false} {
		inCluster(t, func(c *cluster) {
			var known atomic.Bool
			c.api.Put(labeled("shop/db", "a", "10.0.0.2"), apiPolicy("shop", from(everyPod)))
			v := c.startView(Options{PodCIDRs: func(node string) []netip.Prefix {
				if !known.Load() {
					return nil
				}
				return cidrOf(node)
			}})
			c.pass(kubewatch.Late - time.Second)
			require.Equal(c, "not listed", v.pods.String(), "the Nodes may be slower than the Pods")
			known.Store(arrives)
			c.pass(2 * time.Second)
			require.Equal(c, "shop/db", v.pods.String())
			if arrives {
				known.Store(false)
				c.pass(time.Minute)
				require.Zero(c, c.lists()[allPods])
				c.put(labeled("other/foreign", "a", "192.0.2.7"))
			}
			require.Equal(c, []string{"*"}, c.scopes())
		})
	}
}

func TestDemandFollowsLabels(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.api.Put(apiNamespace("one"), labeled("one/far", "b", ""), labeled("shop/db", "a", "10.0.0.2"),
			apiPolicy("shop", `{`+webPods+`,"ingress":[{"from":[{`+inTeam+`}]}]}`))
		v := c.startView(Options{})
		c.put(apiNamespace("one", "team=x"))
		require.Empty(c, c.scopes())
		c.put(labeled("shop/db", "a", "10.0.0.2", "app=web"))
		require.Equal(c, "one/far shop/db", v.pods.String())

		c.put(apiNamespace("two", "team=x"))
		c.put(apiNamespace("one"))
		c.pass(linger)
		require.Equal(c, []string{"two"}, c.scopes())
		require.Equal(c, "shop/db", v.pods.String())

		c.delete(allPods, "shop/db")
		c.pass(linger - time.Second)
		require.Equal(c, []string{"two"}, c.scopes(), "a pod may outlive its object")
	})
}

func TestFirstListWaitsForNamespacesAndEachWatch(t *testing.T) {
	for _, last := range []string{"namespaces", "one", "two"} {
		inCluster(t, func(c *cluster) {
			c.api.Put(apiNamespace("one", "team=x"), apiNamespace("two", "team=x"), labeled("shop/db", "a", ""),
				labeled("one/far", "b", ""), labeled("two/far", "b", ""), apiPolicy("shop", from(`{`+inTeam+`}`)))
			c.api.Hold(func(r fakeapi.Request) bool { return r.Resource == last || r.Namespace == last })
			v := c.startView(Options{})
			c.pass(time.Minute)
			require.Equal(c, "not listed", v.pods.String(), last)
			c.holdScopes()
			require.Equal(c, "one/far shop/db two/far", v.pods.String())
			require.Equal(c, 1, v.pods.calls)
		})
	}
}

// TestPartialWatchesGiveTheSameVerdicts changes a random cluster while random watches lag.
func TestPartialWatchesGiveTheSameVerdicts(t *testing.T) {
	for seed := range uint64(20) {
		inCluster(t, func(c *cluster) {
			g := generator{rand.New(rand.NewPCG(seed, 0))}
			var o Options
			var cidrs []policy.PodCIDR
			if seed%4 > 0 {
				o.PodCIDRs = cidrOf
				cidrs = []policy.PodCIDR{{Prefix: cidrOf("a")[0], Node: "a"}, {Prefix: cidrOf("b")[0], Node: "b"}}
			}
			for i := range randomNamespaces {
				c.api.Put(g.namespace(i))
			}
			for i := range randomPods {
				c.api.Put(g.pod(i))
			}
			v := c.startView(o)
			for round := range 12 {
				scopes := c.scopes()
				c.holdScopes(slices.DeleteFunc(scopes, func(string) bool { return g.IntN(2) == 0 })...)
				for range 6 {
					c.do(func() { g.change(c.api) })
				}
				c.holdScopes()
				c.pass([]time.Duration{transit, transit, linger}[g.IntN(3)])

				partial := policy.Cluster{
					Pods: v.pods.all(), Namespaces: v.namespaces.all(), Policies: v.policies.all(),
					ClusterPolicies: v.tiers.all(), PodCIDRs: cidrs,
				}
				whole := partial
				whole.Pods = nil
				for i := range randomPods {
					if p, ok := c.api.Get(allPods, randomPodName(i)).(*corev1.Pod); ok {
						pod, _ := ConvertPod(p)
						whole.Pods = append(whole.Pods, pod)
					}
				}
				require.Subset(c, whole.Pods, partial.Pods, "seed %d, round %d", seed, round)
				require.Empty(c, differences(partial, whole), "seed %d, round %d: %q", seed, round, c.scopes())
			}
		})
	}
}

// differences returns the connections between pods for which the node "a" has different verdicts.
func differences(partial, whole policy.Cluster) (found []string) {
	got, want := policy.Compile("a", partial), policy.Compile("a", whole)
	for _, client := range whole.Pods {
		for _, server := range whole.Pods {
			for _, port := range []uint16{80, 81} {
				source, to := client.Addresses[0], netip.AddrPortFrom(server.Addresses[0], port)
				if got.Allows(policy.TCP, source, to) != want.Allows(policy.TCP, source, to) {
					found = append(found, fmt.Sprint(source, " to ", to))
				}
			}
		}
	}
	return found
}

const randomNamespaces, randomPods = 7, 28

type generator struct{ *rand.Rand }

func (g generator) pick(choices ...string) string { return choices[g.IntN(len(choices))] }

func (g generator) labels() []string {
	return []string{g.pick("k=x", "k=y", "z=z"), g.pick("l=x", "z=z")}
}

func (g generator) selector() string {
	return g.pick(`{}`, `{"matchLabels":{"k":"x"}}`, `{"matchLabels":{"k":"y"}}`, `{"matchLabels":{"l":"x"}}`,
		`{"matchExpressions":[{"key":"k","operator":"Exists"},{"key":"l","operator":"NotIn","values":["x"]}]}`)
}

func (g generator) namespace(i int) fakeapi.Object {
	return apiNamespace(fmt.Sprint("n", i), g.labels()...)
}

func randomPodName(i int) string { return fmt.Sprintf("n%d/p%d", i%randomNamespaces, i) }

func (g generator) pod(i int) fakeapi.Object {
	node := g.pick("a", "b", "b", "b")
	p := labeled(randomPodName(i), node, fmt.Sprintf("10.0.%d.%d", node[0]-'a', i+2), g.labels()...)
	port := corev1.ContainerPort{Name: "http", ContainerPort: 80 + g.Int32N(2)}
	p.Spec.Containers = []corev1.Container{{Ports: []corev1.ContainerPort{port}}}
	return p
}

func (g generator) policy(namespace string) fakeapi.Object {
	peer := func() string {
		return g.pick(`{"podSelector":`+g.selector()+`}`, everyPod,
			`{"namespaceSelector":`+g.selector()+`,"podSelector":`+g.selector()+`}`)
	}
	return apiPolicy(namespace, fmt.Sprintf(`{"podSelector":%s,%s:[%s,%s],"ports":[%s]}]}`, g.selector(),
		g.pick(`"ingress":[{"from"`, `"egress":[{"to"`), peer(), peer(), g.pick("", "", `{"port":80}`, `{"port":"http"}`)))
}

func (g generator) clusterPolicy() fakeapi.Object {
	pods := func() string {
		return g.pick(`{"namespaces":{}}`, `{"pods":{"namespaceSelector":`+g.selector()+`,"podSelector":`+g.selector()+`}}`)
	}
	direction := g.IntN(2)
	rule := func() string {
		return fmt.Sprintf(`{"action":%q,%q:[%s],"protocols":[%s]}`, g.pick("Accept", "Accept", "Deny", "Pass"),
			[]string{"from", "to"}[direction], pods(), g.pick("", "", "", `{"destinationNamedPort":"http"}`))
	}
	return apiObject(clusterGroup+"/v1beta1", "ClusterNetworkPolicy", "p", "",
		fmt.Sprintf(`"spec":{"tier":%q,"priority":1,"subject":%s,%q:[%s,%s]}`, g.pick("Admin", "Baseline"), pods(),
			[]string{"ingress", "egress"}[direction], rule(), rule()))
}

func (g generator) change(api *fakeapi.Server) {
	namespace := fmt.Sprint("n", g.IntN(randomNamespaces))
	switch n := g.IntN(20); {
	case n < 8:
		api.Put(g.pod(g.IntN(randomPods)))
	case n < 10:
		api.Delete(allPods, randomPodName(g.IntN(randomPods)))
	case n < 12:
		api.Put(g.namespace(g.IntN(randomNamespaces)))
	case n < 15:
		api.Put(g.policy(namespace))
	case n < 17:
		api.Delete(policies, namespace+"/p")
	case n < 18:
		api.Put(g.clusterPolicy())
	default:
		api.Delete(clusterPlural, "p")
	}
}
