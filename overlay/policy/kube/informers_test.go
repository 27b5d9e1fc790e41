package kube

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/test/fakeapi"
	"github.com/cnikit/cnikit/overlay/policy"
)

// informer returns an informer for a stream. It does not run yet.
func (c *cluster) informer(stream string) cache.SharedInformer {
	scheme := runtime.NewScheme()
	require.NoError(c, errors.Join(corev1.AddToScheme(scheme), networkingv1.AddToScheme(scheme)))
	config, selector := c.config(), fields.Everything()
	config.APIPath, config.GroupVersion = "/api", &corev1.SchemeGroupVersion
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	var example runtime.Object = &corev1.Pod{}
	switch stream {
	case ownPods:
		stream, selector = allPods, fields.ParseSelectorOrDie("metadata.name!=-,spec.nodeName=a")
	case policies:
		example, config.GroupVersion = &networkingv1.NetworkPolicy{}, &networkingv1.SchemeGroupVersion
		config.APIPath = "/apis"
	case "namespaces":
		example = &corev1.Namespace{}
	}
	client, err := rest.RESTClientFor(config)
	require.NoError(c, err)
	return cache.NewSharedInformer(cache.NewListWatchFromClient(client, stream, "", selector), example, time.Minute)
}

func (c *cluster) informers() Informers {
	return Informers{
		Pods: c.informer(allPods), Namespaces: c.informer("namespaces"), NetworkPolicies: c.informer(policies),
	}
}

// inform runs informers until stop or the end of the test.
func (c *cluster) inform(informers ...cache.SharedInformer) (stop func()) {
	ctx, stop := context.WithCancel(c.Context())
	var running sync.WaitGroup
	for _, informer := range informers {
		running.Go(func() { informer.RunWithContext(ctx) })
	}
	c.Cleanup(running.Wait)
	c.pass(time.Second)
	return stop
}

// A watched source records its errors.
type watched struct {
	ended chan error
	err   atomic.Pointer[error] // the last of OnError
}

func (c *cluster) watch(config *rest.Config, o Options) *watched {
	w := &watched{ended: make(chan error, 1)}
	w.err.Store(new(error))
	o.OnError = func(err error) { w.err.Store(&err) }
	source, err := New(config, o)
	require.NoError(c, err)
	sink := policy.Sink{Pods: c, Namespaces: ignored[policy.Namespace]{}, Policies: policyCounter{c}}
	c.background(func(ctx context.Context) error {
		w.ended <- source.Run(ctx, sink)
		return nil
	})
	c.pass(time.Second)
	return w
}

func TestInformersDoNotNeedASecondWatch(t *testing.T) {
	for _, node := range []string{"a", ""} {
		inCluster(t, func(c *cluster) {
			c.put(apiPod("db", "a"))
			c.put(apiPod("web", "b", "10.0.1.2"))
			c.put(apiPolicy("shop", fromPods))
			i := c.informers()
			c.inform(i.Pods, i.Namespaces, i.NetworkPolicies)
			w := c.watch(c.config(), Options{Node: node, Informers: i})
			c.has("db@a", "web@b 10.0.1.2")

			c.put(apiPod("web", "a")) // a StatefulSet moves it
			c.has("db@a", "web@a")
			finished := apiPod("db", "a")
			finished.Status.Phase = corev1.PodSucceeded
			c.put(finished)
			c.has("web@a")
			c.put(apiPolicy("other", denyAll))
			c.pass(3 * time.Minute)
			require.Equal(c, 1, c.policies, "resyncs are not delivered")

			once := map[string]int{allPods: 1, "namespaces": 1, policies: 1}
			require.Equal(c, once, c.lists())
			require.Equal(c, once, c.watches())
			require.NoError(c, *w.err.Load())
		})
	}
}

func TestInformerForTheOwnPodsLeavesPeersToTheSource(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPod("db", "a"))
		c.put(apiPod("web", "b"))
		own := c.informer(ownPods)
		c.inform(own)
		c.watch(c.config(), Options{Node: "a", Informers: Informers{NodePods: own}})
		c.has("db@a")
		require.Equal(c, map[string]int{ownPods: 1, "namespaces": 1, policies: 1}, c.watches())
		c.put(apiPolicy("shop", fromPods))
		c.has("db@a", "web@b")
		require.Equal(c, map[string]int{ownPods: 1, allPods: 1, "namespaces": 1, policies: 1}, c.watches())
	})
}

func TestPodsWaitForTheInformerOfPolicies(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPod("db", "a"))
		i := c.informers()
		c.inform(i.Pods, i.Namespaces)
		w := c.watch(nil, Options{Node: "a", Informers: i})
		c.pass(time.Minute)
		require.Nil(c, c.pods)
		requireCode(c, *w.err.Load(), codes.APIListLate, policies)
		c.inform(i.NetworkPolicies)
		c.pass(5 * time.Second)
		c.has("db@a")
		require.NoError(c, *w.err.Load())
	})
}

func TestPublisherWorksWithInformers(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPod("web", "a"))
		c.put(apiPolicy("shop", fromPods))
		i := c.informers()
		c.inform(i.Pods, i.Namespaces, i.NetworkPolicies)
		p, err := NewPublisher(c.config())
		require.NoError(c, err)
		c.background(func(ctx context.Context) error { return p.Run(ctx, nil) })
		c.watch(c.config(), Options{Node: "a", Informers: i, Publisher: p, PodCIDRs: podCIDRs})
		p.Attach(attachment("web", "10.0.0.2"))
		c.wrote("web: 10.0.0.2")
		c.has("web@a 10.0.0.2")
	})
}

func TestStoppedInformerIsReportedAndKeepsTheObjects(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPod("db", "a"))
		i := c.informers()
		c.inform(i.Pods, i.Namespaces)
		stop := c.inform(i.NetworkPolicies)
		w := c.watch(c.config(), Options{Node: "a", Informers: i})
		stop()
		require.ErrorContains(c, <-w.ended, "watch NetworkPolicies: the informer for networkpolicies has stopped")
		require.ErrorContains(c, *w.err.Load(), "has stopped")
		c.has("db@a")
	})
}

func TestPodsWithoutTheirNodeAreRefused(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPod("db", "a", "10.0.0.2"))
		i := c.informers()
		require.NoError(c, i.Pods.SetTransform(func(object any) (any, error) {
			object.(*corev1.Pod).Spec = corev1.PodSpec{}
			return object, nil
		}))
		c.inform(i.Pods, i.Namespaces, i.NetworkPolicies)
		w := c.watch(c.config(), Options{Node: "a", Informers: i})
		require.ErrorContains(c, <-w.ended, "let its transform keep spec.nodeName")
		require.Nil(c, c.pods)
	})
	require.NoError(t, validatePods([]any{apiPod("pending", "")}))
	require.NoError(t, validatePods([]any{apiPod("odd", "", "10.0.0.2"), apiPod("db", "a")}))
}

func TestOutageOfInformersIsAnError(t *testing.T) {
	inCluster(t, func(c *cluster) {
		c.put(apiPod("db", "a"))
		i := c.informers()
		c.inform(i.Pods, i.Namespaces, i.NetworkPolicies)
		down := fakeapi.New(c)
		down.Intercept(func(fakeapi.Request) *fakeapi.Reply { return &fakeapi.Reply{Err: errors.New("no route to host")} })
		w := c.watch(down.Config(), Options{Node: "a", Informers: i})
		c.pass(10 * time.Second)
		require.ErrorContains(c, *w.err.Load(), "the informer for networkpolicies may be outdated")
		c.has("db@a")

		c.put(apiPod("web", "a"))
		c.pass(10 * time.Second)
		require.NotContains(c, (*w.err.Load()).Error(), "for pods")
		require.ErrorContains(c, *w.err.Load(), "for networkpolicies", "each informer has its own back-off")
	})
}

func TestUnusableInformers(t *testing.T) {
	pods := cache.NewSharedInformer(nil, &corev1.Pod{}, 0)
	_, err := New(nil, Options{Informers: Informers{Pods: pods}})
	require.ErrorContains(t, err, "is nil")
	_, err = New(&rest.Config{}, Options{Informers: Informers{NodePods: pods}})
	require.ErrorContains(t, err, "Informers.NodePods needs it")
}
