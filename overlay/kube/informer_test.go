package kube

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/overlay"
)

const projectAgent = "project"

// informer returns an informer of another part of the program. It does not run yet.
func (a *apiServer) informer() cache.SharedInformer {
	config := a.config()
	scheme := runtime.NewScheme()
	require.NoError(a.t, corev1.AddToScheme(scheme))
	config.APIPath, config.GroupVersion = "/api", &corev1.SchemeGroupVersion
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	config.UserAgent = projectAgent
	client, err := rest.RESTClientFor(config)
	require.NoError(a.t, err)
	return cache.NewSharedInformer(cache.NewListWatchFromClient(client, "nodes", "", fields.Everything()),
		&corev1.Node{}, 0)
}

// count returns the number of requests for a path, from the informer and from the source.
func (a *apiServer) count(path string) (informer, source int) {
	for _, r := range a.Requests() {
		switch {
		case r.Path != path:
		case r.Header.Get("User-Agent") == projectAgent:
			informer++
		default:
			source++
		}
	}
	return informer, source
}

func (a *apiServer) patches() int {
	_, n := a.count("/api/v1/nodes/a/status")
	return n
}

// informed runs an informer, and a source that follows it.
func informed(t *testing.T, config *rest.Config, o Options) (*Source, *running) {
	go o.Informer.RunWithContext(t.Context())
	r := &running{t: t, calls: make(chan call, 100)}
	source, err := New(config, o)
	require.NoError(t, err)
	r.run(source, r)
	return source, r
}

func eventually(t *testing.T, condition func() bool) {
	t.Helper()
	require.Eventually(t, condition, time.Minute, 10*time.Millisecond)
}

func TestWritesDoNotNeedASecondWatch(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{}, apiNode("a", 1))
	informer := a.informer()
	var cached, copies []*corev1.Node
	var mu sync.Mutex
	require.NoError(t, informer.SetTransform(func(object any) (any, error) {
		mu.Lock()
		defer mu.Unlock()
		if n, ok := object.(*corev1.Node); ok && !slices.Contains(cached, n) {
			cached, copies = append(cached, n), append(copies, n.DeepCopy())
		}
		return object, nil
	}))
	source, r := informed(t, a.config(), Options{Informer: informer})
	want := overlayNode("a", 1)
	r.requireReplace(want)

	source.Advertise(Advertisement{Node: "a", Addresses: []netip.Addr{netip.MustParseAddr("192.0.2.9")}})
	want.Addresses = []string{"192.0.2.9"}
	r.requireUpsert(want)
	source.SetCondition(Condition{Node: "a", Reason: "Ready"})
	source.Record(Event{Node: "a", Reason: "Ready"})
	eventually(t, func() bool {
		_, events := a.count("/api/v1/namespaces/default/events")
		n, _, _ := informer.GetStore().GetByKey("a")
		return events > 0 && conditionOf(n.(*corev1.Node)).reason == "Ready"
	})
	require.Equal(t, 2, a.patches())

	a.Put(apiNode("a", 1)) // somebody removes both
	eventually(t, func() bool {
		n, _, _ := informer.GetStore().GetByKey("a")
		return a.patches() >= 4 && Convert(n.(*corev1.Node), Options{}).Equal(want)
	})

	require.NoError(t, r.stop())
	byInformer, bySource := a.count("/api/v1/nodes")
	require.Equal(t, 1, byInformer, "one watch with a streamed list")
	require.Zero(t, bySource, "lists and watches")
	mu.Lock()
	defer mu.Unlock()
	require.Equal(t, copies, cached, "the objects of the informer are unchanged")
}

func TestTransformThatHidesWritesIsReported(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{}, apiNode("a", 1))
	informer := a.informer()
	require.NoError(t, informer.SetTransform(func(object any) (any, error) {
		if n, ok := object.(*corev1.Node); ok {
			n.Annotations, n.Status.Conditions = nil, nil
		}
		return object, nil
	}))
	reports := make(chan error, 10)
	report := func(err error) { reports <- err }
	source, r := informed(t, a.config(), Options{Informer: informer, OnAdvertiseError: report, OnConditionError: report})
	r.requireReplace(overlayNode("a", 1))
	source.Advertise(Advertisement{Node: "a", Data: values{"key": "k"}})
	require.ErrorContains(t, <-reports, "let its transform keep metadata.annotations")
	for i := 2; i < 5; i++ {
		a.Put(apiNode("b", i))
		r.requireUpsert(overlayNode("b", i))
	}
	require.Equal(t, 1, a.patches())

	source.Advertise(Advertisement{Node: "a"})
	require.NoError(t, <-reports)
	source.SetCondition(Condition{Node: "a"})
	require.ErrorContains(t, <-reports, "let its transform keep status.conditions")
	require.Equal(t, 2, a.patches())
}

func TestPatchIsNotRepeatedWhileTheInformerLags(t *testing.T) {
	a := newAPIServer(t, behavior{}, apiNode("a", 1))
	source, err := New(a.config(), Options{Informer: a.informer()})
	require.NoError(t, err)
	m := newMirror(Options{})
	m.replaceNodes("2", a.Get("nodes", "a").(*corev1.Node))
	watcher, err := source.newWatcher(m)
	require.NoError(t, err)
	api := &apiClient{client: watcher.Client}
	for i, value := range []string{"old", "old", "new", "new"} {
		source.Advertise(Advertisement{Node: "a", Data: values{"key": value}})
		_, err := source.writeAnnotations(t.Context(), api, m)
		require.NoError(t, err)
		require.Equal(t, 1+i/2, a.patches())
	}
}

func TestListOfAnInformerThatLacksNodesIsAReplace(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{}, apiNode("a", 1), apiNode("b", 2))
	_, r := informed(t, a.config(), Options{Informer: a.informer()})
	r.requireReplace(overlayNode("a", 1), overlayNode("b", 2))
	a.Hold(func(fakeapi.Request) bool { return true })
	a.Delete("nodes", "a")
	a.Compact()
	a.Hold(nil)
	r.requireReplace(overlayNode("b", 2))
}

func TestInformerWithoutAConfiguration(t *testing.T) {
	t.Parallel()
	a := newAPIServer(t, behavior{}, apiNode("a", 1))
	reports := make(chan error, 1)
	source, r := informed(t, nil, Options{Informer: a.informer(), OnEventError: func(err error) { reports <- err }})
	r.requireReplace(overlayNode("a", 1))
	source.Record(Event{Node: "a"})
	require.ErrorContains(t, <-reports, "the configuration of the API server is nil; pass it to New")
}

func TestStoppedInformerEndsTheSource(t *testing.T) {
	a := newAPIServer(t, behavior{})
	informer := a.informer()
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	informer.RunWithContext(ended)
	source, err := New(a.config(), Options{Informer: informer})
	require.NoError(t, err)
	require.ErrorContains(t, source.Run(t.Context(), nil), "watch Kubernetes Nodes: the informer for nodes has stopped")
}

func TestConvertDoesNotShareMemory(t *testing.T) {
	n := withData(values{"key": "k"})
	before, want := n.DeepCopy(), overlayNode("a", 1)
	want.Data = values{"key": "k"}
	got := Convert(n, Options{})
	require.Equal(t, want, got)
	clear(got.PodCIDRs)
	clear(got.Data)
	require.Equal(t, before, n)
	require.True(t, Convert(&corev1.Node{}, Options{}).Equal(overlay.Node{}))
}
