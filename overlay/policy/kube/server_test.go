package kube

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/overlay/policy"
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

	mu       sync.Mutex
	changed  *sync.Cond
	history  []event // the version of an event is its index plus 2
	held     map[string]bool
	lists    map[string]int
	watches  map[string]int // open ones
	patches  []string
	refused  map[string]int // the status for the paths with a suffix
	refusals int
	refusal  func(pod string) int // the status for a patch, or 0

	pods     map[string]policy.Pod // in the sink; nil before the first list
	policies int                   // calls that have added some
}

type event struct {
	resource string
	object   metav1.Object
	deleted  bool
}

func inCluster(t *testing.T, test func(*cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := &cluster{
			T: t, held: map[string]bool{}, lists: map[string]int{}, watches: map[string]int{},
			refused: map[string]int{},
			refusal: func(string) int { return 0 },
		}
		c.changed = sync.NewCond(&c.mu)
		test(c)
	})
}

func (c *cluster) config() *rest.Config {
	return &rest.Config{Host: "http://127.0.0.1", Transport: c, QPS: -1}
}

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
	c.changed.Broadcast()
	c.mu.Unlock()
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
func (c *cluster) hold(stream string, held bool) { c.do(func() { c.held[stream] = held }) }

func (c *cluster) record(o metav1.Object, deleted bool) {
	e := event{policies, o, deleted}
	switch o := o.(type) {
	case *corev1.Pod:
		e.resource = allPods
	case *unstructured.Unstructured:
		resource, _ := meta.UnsafeGuessKindToResource(o.GroupVersionKind())
		e.resource = resource.Resource
	}
	o.SetResourceVersion(fmt.Sprint(len(c.history) + 2))
	c.history = append(c.history, e)
}

func (c *cluster) put(o metav1.Object)    { c.do(func() { c.record(o, false) }) }
func (c *cluster) delete(o metav1.Object) { c.do(func() { c.record(o, true) }) }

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

func (e event) in(stream string) bool {
	p, ok := e.object.(*corev1.Pod)
	return e.resource == stream || ok && stream == ownPods && p.Spec.NodeName == "a"
}

// state returns the objects of a stream by namespace and name.
func (c *cluster) state(stream string) map[string]metav1.Object {
	objects := map[string]metav1.Object{}
	for _, e := range c.history {
		name := e.object.GetNamespace() + "/" + e.object.GetName()
		if e.in(stream) && e.deleted {
			delete(objects, name)
		} else if e.in(stream) {
			objects[name] = e.object
		}
	}
	return objects
}

func (*cluster) CloseIdleConnections() {}

func (c *cluster) RoundTrip(r *http.Request) (*http.Response, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	response := &http.Response{
		StatusCode: http.StatusOK, Header: http.Header{"Content-Type": {"application/json"}}, Body: http.NoBody,
	}
	query, resource := r.URL.Query(), path.Base(r.URL.Path)
	stream := resource
	if strings.HasSuffix(query.Get("fieldSelector"), ",spec.nodeName=a") {
		stream = ownPods
	}
	context.AfterFunc(r.Context(), func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.changed.Broadcast()
	})
	for suffix, code := range c.refused {
		if strings.HasSuffix(r.URL.Path, suffix) {
			response.StatusCode = code
			c.refusals++
			return response, nil
		}
	}
	switch {
	case r.Method == http.MethodPatch:
		response.StatusCode = c.patch(r)
		if response.StatusCode == http.StatusTooManyRequests {
			response.Header.Set("Retry-After", "20")
		}
	case resource == "version":
	case query.Has("sendInitialEvents"):
		response.StatusCode = http.StatusBadRequest
	case query.Has("watch"):
		var version int
		_, _ = fmt.Sscan(query.Get("resourceVersion"), &version)
		body, w := io.Pipe()
		response.Body = body
		c.watches[stream]++
		go c.watch(r.Context(), w, stream, version)
	default:
		c.lists[stream]++
		items, _ := json.Marshal(slices.AppendSeq([]metav1.Object{}, maps.Values(c.state(stream))))
		kind := map[string]string{
			allPods: "Pod", policies: "NetworkPolicy", "namespaces": "Namespace", allNodes: "Node",
			definitions: "CustomResourceDefinition", clusterPlural: "ClusterNetworkPolicy",
		}[resource]
		_, version, _ := strings.Cut(path.Dir(r.URL.Path)[1:], "/")
		text := fmt.Sprintf(`{"apiVersion":%q,"kind":"%sList","metadata":{"resourceVersion":"%d"},"items":%s}`,
			version, kind, len(c.history)+1, items)
		for c.held[stream] && r.Context().Err() == nil { // the list is old when it arrives
			c.changed.Wait()
		}
		response.Body = io.NopCloser(strings.NewReader(text))
	}
	return response, r.Context().Err()
}

func (c *cluster) watch(ctx context.Context, w io.WriteCloser, stream string, version int) {
	defer w.Close()
	c.mu.Lock()
	defer c.mu.Unlock()
	for ctx.Err() == nil {
		if c.held[stream] || version > len(c.history) {
			c.changed.Wait()
			continue
		}
		e := c.history[version-1]
		version++
		if e.in(stream) {
			c.mu.Unlock()
			_ = json.NewEncoder(w).Encode(map[string]any{
				"type": map[bool]string{false: "MODIFIED", true: "DELETED"}[e.deleted], "object": e.object,
			})
			c.mu.Lock()
		}
	}
	c.watches[stream]--
}

func (c *cluster) patch(r *http.Request) int {
	var patch corev1.Pod
	assert.NoError(c, json.NewDecoder(r.Body).Decode(&patch))
	name := strings.TrimSuffix(strings.TrimPrefix(r.URL.Path, "/api/v1/namespaces/shop/pods/"), "/status")
	c.patches = append(c.patches, name+": "+cmp.Or(patch.Status.Conditions[0].Message, "withdrawn"))
	if code := c.refusal(name); code != 0 {
		return code
	}
	p := c.state(allPods)["shop/"+name].(*corev1.Pod).DeepCopy()
	assert.Equal(c, p.UID, patch.UID)
	p.Status.Conditions = patch.Status.Conditions
	c.record(p, false)
	c.changed.Broadcast()
	return http.StatusOK
}

// report sets the addresses in the status, as the kubelet does.
func (c *cluster) report(name string, addresses ...string) {
	c.do(func() {
		p := c.state(allPods)["shop/"+name].(*corev1.Pod).DeepCopy()
		p.Status.PodIPs = apiPod("", "", addresses...).Status.PodIPs
		c.record(p, false)
	})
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
