package kube

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
)

// A Sink receives the values of a [Watch], one call at a time. A key is "namespace/name", or "name" for an object
// without a namespace. The sink may keep the maps and may be slow, but must not change the values.
// A *reconcile.Table[string, T] is a sink.
type Sink[T any] interface {
	// Replace is called first and once, with the complete list.
	Replace(all map[string]T)
	// Amend is called with the values that differ from the delivered ones, and with the keys that have gone.
	Amend(changed map[string]T, deleted []string)
}

// ErrSkip is returned by the conversion of a [Watch] for an object that is not meant for the program. The object then
// counts as deleted.
var ErrSkip = errors.New("the object is not for this program")

// gatherTime is how long a change waits for others, so that a sink sees a burst, such as a mass deletion, as a whole.
const gatherTime = 10 * time.Millisecond

// pointerTo is a pointer to a struct that embeds [metav1.ObjectMeta].
type pointerTo[O any] interface {
	*O
	metav1.Object
}

// Watch returns a feature that watches all objects of a resource, converts them, and delivers the values to a sink.
// It needs the RBAC verbs list and watch in a ClusterRole. The commands plan and check list once. With -source=file it
// still reads the API, and -kubeconfig applies to it.
//
// O is a type of k8s.io/api, such as corev1.Namespace, which travels as protobuf. Or it is any struct that embeds
// [metav1.ObjectMeta] with the tag `json:"metadata"`, and has the fields that the program reads.
//
// convert must not block or change the object. Only its results are kept, and compared by [reflect.DeepEqual]. If an
// object does not decode, or convert panics or returns another error than [ErrSkip], an advisory names the object, and
// its last good value stays. That value is not stored, so the next agent omits the object.
//
// Until the first list, the feature reports a blocker, and the sink hears nothing. Each failure, such as an outage,
// a missing permission or a missing CRD, is a warning. The delivered values stay, and the request is repeated at least
// once a minute. When a CRD is deleted, Kubernetes first deletes its objects, and the sink learns of that.
//
// A resource is listed and watched only once: Watch uses the informer of [API] if there is one, the agent's watch of
// Nodes, the watches of Namespaces and NetworkPolicies of package policies, or another Watch. Package policies starts
// after the running pods are replayed, so PodAdded must not wait for a sink. The agent's other watches are filtered or
// come and go, so Pods, ClusterNetworkPolicies and DatapathExtensions get a watch of their own.
func Watch[O any, P pointerTo[O], T any](c *Cluster, r schema.GroupVersionResource,
	convert func(P) (T, error), to Sink[T],
) agent.Feature {
	if c != nil {
		c.watched = true
	}

	name := "watch " + r.GroupResource().String()
	return agent.Feature{Name: name, Start: func(n *agent.Node) (agent.Hooks, error) {
		if c == nil || convert == nil || to == nil {
			return agent.Hooks{}, fmt.Errorf("%s: the cluster, the conversion or the sink is nil; pass all three", name)
		}

		w := &watch[T]{mirror: newMirror(r.Resource, decoding(convert)), sink: to, refresh: n.Refresh}
		if err := w.connect(c, r, wireType[O](), n.Config().Log); err != nil {
			return agent.Hooks{}, fmt.Errorf("%s: %w", name, err)
		}
		return agent.Hooks{Run: w.run, Plan: w.plan, Findings: w.mirror.findings}, nil
	}}
}

// wireType returns the type into which requests decode the objects for a reader of O. The methods of O cannot tell
// whether it supports protobuf, because it inherits those of its ObjectMeta.
func wireType[O any]() reflect.Type {
	_, isObject := any(new(O)).(kubewatch.Object)
	if t := reflect.TypeFor[O](); isObject && strings.HasPrefix(t.PkgPath(), "k8s.io/api/") {
		return t
	}
	return reflect.TypeFor[kubewatch.Raw]()
}

// A watch is a started [Watch]. Its mirror outlives each call of run.
type watch[T any] struct {
	mirror  *mirror[T]
	sink    Sink[T]
	refresh func()

	resource kubewatch.Resource
	informer cache.SharedInformer // It is nil unless the program has one for the resource.
	share    *kubewatch.Share

	newWatcher func() (*kubewatch.Watcher[any], error)
}

// connect finds the source of the objects. It sends no request.
func (w *watch[T]) connect(c *Cluster, r schema.GroupVersionResource, wire reflect.Type, log *slog.Logger) error {
	if r.Version == "" || r.Resource == "" || r.Resource != strings.ToLower(r.Resource) {
		return fmt.Errorf(`version=%q, resource=%q: is not a resource; use a version such as "v1" `+
			`and a plural in lower case, as kubectl api-resources prints them`, r.Version, r.Resource)
	}
	api, err := c.API()
	if err != nil {
		return err
	}

	w.resource = kubewatch.Resource{
		Group: r.Group, Version: r.Version, Name: r.Resource, Reader: "cnikit/overlay/agent/kube",
		Newest: true, // A restart must not delete what a lagging cache lacks.
		Forbidden: fmt.Sprintf("add the verbs list and watch on %q of apiGroup %q to the ClusterRole of this user",
			r.Resource, r.Group),
		NotFound: fmt.Sprintf("install the CRD %s, with the version %s; %s", r.GroupResource(), r.Version, kubewatch.Again),
	}
	if wire != reflect.TypeFor[kubewatch.Raw]() {
		w.resource.Kind = wire.Name()
		w.resource.NotFound = "check the group, version and plural with kubectl api-resources"
	}
	w.newWatcher = func() (*kubewatch.Watcher[any], error) {
		newObject := func() kubewatch.Object { return reflect.New(wire).Interface().(kubewatch.Object) }
		return kubewatch.ForGuests(api.Config, w.resource, newObject, log)
	}

	w.share = kubewatch.ShareOf(c, r)
	w.informer = api.informerOf(r)
	if w.informer == nil {
		w.share.Guests = append(w.share.Guests, w.mirror)
	}
	return nil
}

// informerOf returns the program's informer for all objects of a resource, or nil.
func (api API) informerOf(r schema.GroupVersionResource) cache.SharedInformer {
	return map[string]cache.SharedInformer{
		"v1/nodes": api.Nodes, "v1/pods": api.Pods, "v1/namespaces": api.Namespaces,
		"networking.k8s.io/v1/networkpolicies": api.NetworkPolicies,
	}[r.GroupVersion().String()+"/"+r.Resource]
}

// run delivers the changes until ctx ends.
func (w *watch[T]) run(ctx context.Context) error {
	if w.share.Hosted && w.informer == nil {
		return w.deliver(ctx)
	}
	return wait.Together(ctx, w.fill, w.deliver)
}

// fill keeps the mirror up to date until ctx ends.
func (w *watch[T]) fill(ctx context.Context) error {
	watcher, err := w.newWatcher()
	if err != nil {
		return err
	}
	if w.informer == nil {
		w.share.Serve(ctx, watcher)
		return nil
	}

	informed := kubewatch.Informed[kubewatch.Object, any]{
		Informer: w.informer, Name: w.resource.Name, Monitor: watcher.Monitor(),
		Convert: func(o kubewatch.Object) (any, bool) { return w.mirror.Convert(o), true },
	}
	return wait.Together(ctx,
		func(ctx context.Context) error { return informed.Run(ctx, w.mirror, w.mirror.Report) },
		func(ctx context.Context) error {
			informed.Monitor.Run(ctx)
			return nil
		})
}

// deliver calls the sink on a goroutine of its own, so that a slow one does not delay the other readers of a watch.
func (w *watch[T]) deliver(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-w.mirror.changed:
		}

		wait.Sleep(ctx, gatherTime)
		if w.mirror.deliver(w.sink) {
			w.refresh()
		}
	}
}

// plan delivers one list. The agent's source or another Watch may have fetched it already.
func (w *watch[T]) plan(ctx context.Context) error {
	if listed, _ := w.mirror.state(); !listed {
		if err := wait.Together(ctx, w.fill, w.awaitList); err != nil {
			return err
		}
	}

	w.mirror.deliver(w.sink)
	return nil
}

// awaitList returns after the first list, or with the first failure.
func (w *watch[T]) awaitList(ctx context.Context) error {
	for {
		listed, err := w.mirror.state()
		if listed {
			return nil
		}
		if err != nil || ctx.Err() != nil {
			return cmp.Or(err, fmt.Errorf("list %s: %w", w.resource.Name, ctx.Err()))
		}

		select {
		case <-ctx.Done():
		case <-w.mirror.changed:
		}
	}
}

// shares is embedded by Cluster under a name that is not exported.
type shares = kubewatch.Shares //nolint:unused // Only Cluster embeds it.

// shareNodes returns a source that also serves each [Watch] of Nodes.
func (c *Cluster) shareNodes(source overlay.Source) overlay.Source {
	return sharedSource{source, kubewatch.Host(c, corev1.SchemeGroupVersion.WithResource("nodes"))}
}

type sharedSource struct {
	source overlay.Source
	share  *kubewatch.Share
}

// Run implements [overlay.Source].
func (s sharedSource) Run(ctx context.Context, sink overlay.Sink) error {
	return s.source.Run(s.share.Offer(ctx), sink)
}
