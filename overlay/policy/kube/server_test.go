package kube

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/reconcile"
)

// The streams of a cluster are its resources, except that the Pods of the node "a" are also a stream of their own.
const (
	ownPods  = "own pods"
	allPods  = "pods"
	policies = "networkpolicies"

	definitions = "customresourcedefinitions"
	allNodes    = "nodes"
)

// A cluster is an API server in fake time, and the sink of a source on its node "a".
type cluster struct {
	*testing.T

	api *fakeapi.Server

	mu       sync.Mutex
	held     map[string]bool
	patches  []string
	refused  map[string]int // the status for the paths with a suffix
	refusals int
	refusal  func(pod string) int // the status for a patch, or 0

	pods     map[string]policy.Pod // in the sink; nil before the first list
	policies int                   // calls that have added some
}

func inCluster(t *testing.T, test func(*cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := &cluster{
			T: t, api: fakeapi.New(t), held: map[string]bool{}, refused: map[string]int{},
			refusal: func(string) int { return 0 },
		}
		c.api.Behave(fakeapi.Behavior{NoStream: true})
		c.api.Intercept(c.intercept)
		test(c)
	})
}

func (c *cluster) config() *rest.Config { return c.api.Config() }

// background runs a function until the end of the test.
func (c *cluster) background(run func(context.Context) error) {
	var running sync.WaitGroup
	running.Go(func() { assert.NoError(c, run(c.Context())) })
	c.Cleanup(running.Wait)
	c.pass(0)
}

func (c *cluster) start(o Options) {
	o.Node = "a"
	source, err := New(c.config(), o)
	require.NoError(c, err)
	sink := policy.Sink{Pods: c, Namespaces: ignored[policy.Namespace]{}, Policies: policyCounter{c}}
	c.background(func(ctx context.Context) error { return source.Run(ctx, sink) })
}

// pass lets time pass, and returns when all effects are complete.
// Its lock also orders the test's reads before the writes that timers cause.
func (c *cluster) pass(d time.Duration) {
	c.mu.Lock()
	c.mu.Unlock() //nolint:staticcheck // see above
	time.Sleep(d)
	synctest.Wait()
}

func (c *cluster) do(change func()) {
	c.mu.Lock()
	change()
	c.mu.Unlock()
	c.pass(0)
}

// hold delays the list and the events of a stream.
func (c *cluster) hold(stream string, held bool) {
	c.held[stream] = held
	streams := maps.Clone(c.held)
	c.api.Hold(func(r fakeapi.Request) bool { return streams[streamOf(r)] })
	c.pass(0)
}

func (c *cluster) put(o fakeapi.Object) { c.do(func() { c.api.Put(o) }) }

func (c *cluster) delete(resource, name string) { c.do(func() { c.api.Delete(resource, name) }) }

func apiPod(name, node string, addresses ...string) *corev1.Pod {
	p := &corev1.Pod{
		TypeMeta:   metav1.TypeMeta{APIVersion: "v1", Kind: "Pod"},
		ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: name, UID: types.UID(name + "@" + node)},
		Spec:       corev1.PodSpec{NodeName: node},
	}
	for _, a := range addresses {
		p.Status.PodIPs = append(p.Status.PodIPs, corev1.PodIP{IP: a})
	}
	return p
}

func apiPolicy(namespace, spec string) *networkingv1.NetworkPolicy {
	p := &networkingv1.NetworkPolicy{
		TypeMeta:   metav1.TypeMeta{APIVersion: "networking.k8s.io/v1", Kind: "NetworkPolicy"},
		ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: "p"},
	}
	if err := json.Unmarshal([]byte(spec), &p.Spec); err != nil {
		panic(err)
	}
	return p
}

const (
	denyAll  = `{}`
	fromPods = `{"ingress":[{"from":[{"podSelector":{}}]}]}`
)

func streamOf(r fakeapi.Request) string {
	if strings.HasSuffix(r.Query.Get("fieldSelector"), ",spec.nodeName=a") {
		return ownPods
	}
	return r.Resource
}

func countStreams(requests []fakeapi.Request, verb string) map[string]int {
	counts := map[string]int{}
	for _, r := range requests {
		if r.Verb == verb {
			counts[streamOf(r)]++
		}
	}
	return counts
}

// lists counts all lists so far, and watches the open watches.
func (c *cluster) lists() map[string]int   { return countStreams(c.api.Requests(), "list") }
func (c *cluster) watches() map[string]int { return countStreams(c.api.Watches(), "watch") }

// intercept refuses requests, and records patches.
func (c *cluster) intercept(r fakeapi.Request) *fakeapi.Reply {
	c.mu.Lock()
	defer c.mu.Unlock()
	for suffix, code := range c.refused {
		if strings.HasSuffix(r.Path, suffix) {
			c.refusals++
			return r.Refuse(code)
		}
	}
	if r.Verb != "patch" {
		return nil
	}
	var patch corev1.Pod
	assert.NoError(c, json.Unmarshal([]byte(r.Body), &patch))
	assert.Equal(c, "/api/v1/namespaces/shop/pods/"+r.Name+"/status", r.Path)
	assert.Equal(c, c.api.Get(allPods, "shop/"+r.Name).GetUID(), patch.UID)
	c.patches = append(c.patches, r.Name+": "+cmp.Or(patch.Status.Conditions[0].Message, "withdrawn"))
	switch code := c.refusal(r.Name); code {
	case 0:
		return nil
	case http.StatusTooManyRequests:
		return &fakeapi.Reply{Code: code, Header: http.Header{"Retry-After": {"20"}}}
	default:
		return r.Refuse(code)
	}
}

// report sets the addresses in the status, as the kubelet does.
func (c *cluster) report(name string, addresses ...string) {
	p := c.api.Get(allPods, "shop/"+name).(*corev1.Pod)
	p.Status.PodIPs = apiPod("", "", addresses...).Status.PodIPs
	c.put(p)
}

func requireCode(c *cluster, err error, code, subject string) {
	c.Helper()
	var finding reconcile.Finding
	require.ErrorAs(c, err, &finding)
	require.Equal(c, []string{code, subject}, []string{finding.Code, finding.Subject}, err)
}

func (c *cluster) Replace(all []policy.Pod) {
	c.mu.Lock()
	c.pods = map[string]policy.Pod{}
	c.mu.Unlock()
	c.Set(all...)
}

func (c *cluster) Set(pods ...policy.Pod) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range pods {
		c.pods[p.Name] = p
	}
}

func (c *cluster) Delete(pods ...policy.Pod) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range pods {
		delete(c.pods, p.Name)
	}
}

// has requires the pods in the sink, each as name@node with its addresses.
func (c *cluster) has(want ...string) {
	c.Helper()
	var got []string
	for _, p := range c.pods {
		got = append(got, strings.TrimSpace(p.UID+" "+formatAddresses(p.Addresses)))
	}
	require.ElementsMatch(c, want, got)
}

type policyCounter struct{ *cluster }

func (c policyCounter) Replace([]policy.Policy) {}
func (c policyCounter) Set(...policy.Policy)    { c.policies++ }
func (c policyCounter) Delete(...policy.Policy) {}
