package kube

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/overlay/policy"
)

// A record is a sink for one kind.
type record[T any] struct {
	name func(T) string

	mu      sync.Mutex
	objects map[string]T // nil before the first list
	calls   int
}

func (r *record[T]) Replace(all []T) {
	r.each(func() { r.objects = map[string]T{} }, all, func(o T) { r.objects[r.name(o)] = o })
}
func (r *record[T]) Set(some ...T) { r.each(func() {}, some, func(o T) { r.objects[r.name(o)] = o }) }
func (r *record[T]) Delete(some ...T) {
	r.each(func() {}, some, func(o T) { delete(r.objects, r.name(o)) })
}

func (r *record[T]) each(first func(), objects []T, do func(T)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls++
	first()
	for _, o := range objects {
		do(o)
	}
}

func (r *record[T]) String() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.objects == nil {
		return "not listed"
	}
	return strings.Join(slices.Sorted(maps.Keys(r.objects)), " ")
}

// tiered is a source whose sink takes cluster policies.
type tiered struct {
	policies record[policy.ClusterPolicy]
	nodes    record[policy.Node]
	err      error
}

func (c *cluster) startTiered(o Options) *tiered {
	s := &tiered{}
	s.policies.name = func(p policy.ClusterPolicy) string { return p.Name }
	s.nodes.name = func(n policy.Node) string { return n.Name }
	o.Node, o.OnError = "a", func(err error) {
		c.mu.Lock()
		defer c.mu.Unlock()
		s.err = err
	}
	source, err := New(c.config(), o)
	require.NoError(c, err)
	c.background(func(ctx context.Context) error {
		return source.Run(ctx, policy.Sink{
			Pods: c, Namespaces: ignored[policy.Namespace]{}, Policies: policyCounter{c},
			ClusterPolicies: &s.policies, Nodes: &s.nodes,
		})
	})
	return s
}

func apiObject(version, kind, name, metadata, fields string) *unstructured.Unstructured {
	o := &unstructured.Unstructured{}
	const text = `{"apiVersion":%q,"kind":%q,"metadata":{"name":%q%s},%s}`
	if err := o.UnmarshalJSON(fmt.Appendf(nil, text, version, kind, name, metadata, fields)); err != nil {
		panic(err)
	}
	return o
}

func apiDefinition(established, version string) *unstructured.Unstructured {
	return apiObject("apiextensions.k8s.io/v1", "CustomResourceDefinition", definitionName, "", fmt.Sprintf(
		`"spec":{"versions":[{"name":"v1beta1","served":false},{"name":%q,"served":true}]},
		"status":{"conditions":[{"type":"Established","status":%q}]}`, version, established))
}

func apiClusterPolicy(name, egress string) *unstructured.Unstructured {
	return apiObject(clusterGroup+"/v1beta1", "ClusterNetworkPolicy", name, "",
		`"spec":{"tier":"Admin","priority":1,"subject":{"namespaces":{}},"egress":[`+egress+`]}`)
}

func apiNode(name, role, heartbeat string) *unstructured.Unstructured {
	return apiObject("v1", "Node", name, fmt.Sprintf(`,"labels":{"role":%q}`, role), fmt.Sprintf(
		`"status":{"addresses":[{"address":"192.0.2.1"}],"conditions":[{"type":"Ready","message":%q}]}`, heartbeat))
}

const (
	denyNodes      = `{"action":"Deny","to":[{"nodes":{}}]}`
	denyPods       = `{"action":"Deny","to":[{"namespaces":{}}]}`
	acceptNetworks = `{"action":"Accept","to":[{"networks":["0.0.0.0/0"]}]}`
)

func TestDefinitionComesAndGoes(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPod("db", "a"))
		s := c.startTiered(Options{})
		c.put(apiDefinition("False", "v1beta1"))
		c.pass(time.Minute)
		c.has("db@a")
		require.Empty(c, s.policies.String()+s.nodes.String())
		require.Zero(c, c.lists()[clusterPlural])
		require.Equal(c, 1, c.lists()[definitions], "an absent CRD costs one watch")

		c.put(apiClusterPolicy("first", acceptNetworks))
		c.put(apiDefinition("True", "v1beta1"))
		c.put(apiClusterPolicy("second", `"unreadable"`))
		require.Equal(c, "first second", s.policies.String())
		require.ErrorContains(c, s.policies.objects["second"].Validate(), "denies all")
		c.put(apiDefinition("True", "v1beta1"))
		c.delete(clusterPlural, "first")
		require.Equal(c, "second", s.policies.String())
		require.Equal(c, 1, c.lists()[clusterPlural])
		require.Zero(c, c.lists()[allPods]+c.lists()[allNodes])

		c.delete(definitions, definitionName)
		require.Empty(c, s.policies.String())
		require.Zero(c, c.watches()[clusterPlural])
		require.NoError(c, s.err)
	})
}

func TestOtherVersionsDoNotOpen(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.refused["v1beta1/"+clusterPlural] = http.StatusNotFound
		c.put(apiClusterPolicy("p", acceptNetworks))
		c.put(apiDefinition("True", "v9"))
		s := c.startTiered(Options{})
		require.Equal(c, "not listed", s.policies.String())
		requireCode(c, s.err, codes.CRDVersion, clusterPlural)

		c.put(apiDefinition("True", "v1alpha2"))
		require.Equal(c, "p", s.policies.String())
		require.NoError(c, s.err)

		for version, want := range map[string]string{"v9": codes.CRDVersion, "v1beta1": codes.APINotFound} {
			c.put(apiDefinition("True", version))
			c.pass(time.Minute)
			require.Equal(c, "p", s.policies.String())
			requireCode(c, s.err, want, clusterPlural)
		}
	})
}

func TestRefusalsDoNotOpen(t *testing.T) {
	for _, resource := range []string{definitions, clusterPlural} {
		for _, code := range []int{http.StatusForbidden, http.StatusServiceUnavailable} {
			inCluster(t, func(c *cluster) {
				c.refused[resource] = code
				c.put(apiDefinition("True", "v1beta1"))
				c.put(apiClusterPolicy("p", acceptNetworks))
				s := c.startTiered(Options{})
				c.pass(time.Minute)
				require.Equal(c, "not listed", s.policies.String())
				require.Nil(c, c.pods)
				require.ErrorContains(c, s.err, resource)

				c.do(func() { clear(c.refused) })
				c.pass(2 * time.Minute)
				require.Equal(c, "p", s.policies.String())
				require.NoError(c, s.err)
			})
		}
	}
}

func TestServerWithoutTheAPIForDefinitions(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.refused[definitions], c.refused[clusterPlural] = http.StatusNotFound, http.StatusNotFound
		s := c.startTiered(Options{})
		c.pass(time.Minute)
		require.Empty(c, s.policies.String())
		require.NoError(c, s.err)
		require.Less(c, c.refusals, 100)

		c.put(apiClusterPolicy("p", acceptNetworks))
		c.do(func() {
			delete(c.refused, clusterPlural)
			c.refused["v1beta1/"+clusterPlural] = http.StatusNotFound
		})
		c.pass(2 * guessPause)
		require.Equal(c, "p", s.policies.String())
	})
}

func TestNodesAreWatchedOnDemand(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiDefinition("True", "v1beta1"))
		c.put(apiNode("b", "worker", "first"))
		s := c.startTiered(Options{})
		c.put(apiClusterPolicy("p", denyNodes))
		require.Equal(c, "b", s.nodes.String())

		calls := s.nodes.calls
		c.put(apiNode("b", "worker", "second"))
		require.Equal(c, calls, s.nodes.calls, "a heartbeat is not delivered")
		c.put(apiNode("b", "control", "second"))
		require.Equal(c, policy.NewLabels(map[string]string{"role": "control"}), s.nodes.objects["b"].Labels)
		c.delete(allNodes, "b")
		require.Empty(c, s.nodes.String())
		c.put(apiNode("b", "control", "second"))
		require.Equal(c, "b", s.nodes.String())

		c.delete(clusterPlural, "p")
		c.pass(linger)
		require.Empty(c, s.nodes.String())
		require.Zero(c, c.watches()[allNodes]+c.lists()[allPods])
	})
}

func TestFirstListHasAllThatClusterPoliciesNeed(t *testing.T) {
	for _, last := range []string{definitions, clusterPlural, allPods, allNodes} {
		inCluster(t, func(c *cluster) {
			c.put(apiPod("web", "b"))
			c.put(apiNode("b", "worker", ""))
			c.put(apiDefinition("True", "v1beta1"))
			c.put(apiClusterPolicy("p", denyNodes+","+denyPods+","+acceptNetworks))
			c.hold(last, true)
			s := c.startTiered(Options{})
			require.Nil(c, c.pods, last)
			c.hold(last, false)
			c.has("web@b")
			require.Equal(c, "b", s.nodes.String())
			require.Equal(c, 1, s.policies.calls, "a restart does not withhold rules")
			require.NoError(c, s.policies.objects["p"].Validate())
		})
	}
}

func TestAcceptWaitsForThePeersOfAnEarlierDeny(t *testing.T) {
	for stream, deny := range map[string]string{allNodes: denyNodes, allPods: denyPods} {
		inCluster(t, func(c *cluster) {
			missing := false
			c.put(apiDefinition("True", "v1beta1"))
			s := c.startTiered(Options{OnPeers: func(now bool, _ error) { missing = now }})
			c.hold(stream, true)
			c.put(apiClusterPolicy("p", acceptNetworks+","+deny+","+acceptNetworks))
			require.True(c, missing)
			require.ErrorContains(c, s.policies.objects["p"].Validate(), "egress[2] is omitted: waits for the list")
			c.hold(stream, false)
			require.False(c, missing)
			require.NoError(c, s.policies.objects["p"].Validate())
		})
	}
}

func TestAddressesArePublishedForClusterPolicies(t *testing.T) {
	inCluster(t, func(c *cluster) {
		publisher, err := NewPublisher(c.config())
		require.NoError(c, err)
		c.put(apiDefinition("True", "v1beta1"))
		c.put(apiClusterPolicy("p", denyNodes))
		c.put(apiPod("db", "a"))
		publisher.Attach(policy.Attachment{
			ID: "1", Namespace: "shop", Name: "db", Addresses: []netip.Addr{netip.MustParseAddr("10.244.1.7")},
		})
		c.startTiered(Options{Publisher: publisher})
		c.background(func(ctx context.Context) error { return publisher.Run(ctx, nil) })
		require.Empty(c, c.patches)
		c.put(apiClusterPolicy("p", denyPods))
		require.Equal(c, []string{"db: 10.244.1.7"}, c.patches)
	})
}

func TestClusterPoliciesNeedTheNode(t *testing.T) {
	inCluster(t, func(c *cluster) {
		source, err := New(c.config(), Options{})
		require.NoError(c, err)
		err = source.Run(c.Context(), policy.Sink{ClusterPolicies: &record[policy.ClusterPolicy]{}})
		require.ErrorContains(c, err, "need Node")
	})
}
