package kube

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/policy"
)

// Options configure a [Source]. The zero value is usable.
type Options struct {
	Log *slog.Logger // nil discards

	// Informers replace the lists and watches of the source.
	Informers Informers

	// OnError is called with the joined errors of all resources that cannot be listed or watched, whenever the causes
	// change, and with nil when all are watched again. A first list that takes more than 30 seconds is an error, too.
	// Calls do not overlap.
	OnError func(error)

	// Waiting reports whether a pod is waiting for the source to recover. While one is, failed requests for policies,
	// Namespaces and this node's Pods are retried every two to four seconds, unless the API server is overloaded or has
	// sent a Retry-After. It must not block, and may be nil.
	Waiting func() bool

	// Node is the name of this node. If it is set, the source watches Pods on other nodes only while the policies of
	// local pods need them, and for five more minutes. Otherwise the source always watches all Pods. The following fields
	// need Node.
	Node string

	// OnPeers is called when the watches of remote Pods or of Nodes change state: missing is true while a policy needs
	// a list that is not complete. If OnPeers is set, it gets the errors of these watches instead of OnError, because they
	// do not delay a pod's isolation. Calls do not overlap.
	OnPeers func(missing bool, err error)

	// OnAllPods is called with the reason when the policies make the source watch all Pods, which is costly in a large
	// cluster, and with "" when they no longer do. It must not block, and may be nil.
	OnAllPods func(reason string)

	// PodCIDRs returns a node's Pod CIDRs. If it is set, the source uses the pod IPs that a [Publisher] has written,
	// provided they are inside these prefixes. If the sink also takes Pod CIDRs and this node's pods are inside them,
	// a peer that selects all pods needs no watch. It must not block.
	PodCIDRs func(node string) []netip.Prefix

	// Publisher is told about this node's Pods, and which of them policies may select as peers. It may be nil.
	Publisher *Publisher

	// AnnotationPrefix replaces "cnikit.io" in the condition that the source reads and its Publisher writes. Use the
	// value of package overlay/kube's option.
	AnnotationPrefix string
}

// A Source delivers the objects of a cluster.
type Source struct {
	config *rest.Config // may be nil with informers
	opts   Options

	condition corev1.PodConditionType // the Pod condition that a Publisher writes
}

// New returns a source that reads from the API server of cfg. It does no I/O. cfg is copied.
// Its field Timeout is ignored, because it would interrupt a watch.
//
// With [Informers] for Pods, Namespaces and NetworkPolicies, cfg may be nil, as in a test with a fake clientset. The
// source then does not notice outages.
func New(cfg *rest.Config, o Options) (*Source, error) {
	switch {
	case cfg != nil:
		if _, _, err := rest.DefaultServerUrlFor(cfg); err != nil {
			return nil, fmt.Errorf("create a source of NetworkPolicies: Host=%q: %w; write it like https://192.0.2.1:6443",
				cfg.Host, err)
		}
		cfg = rest.CopyConfig(cfg)
	case !o.Informers.complete():
		return nil, errors.New(
			"create a source of NetworkPolicies: the configuration of the API server is nil; use Config of package overlay/kube")
	}

	if o.Node == "" && o.Informers.NodePods != nil {
		return nil, errors.New(
			"create a source of NetworkPolicies: Node is empty, and Informers.NodePods needs it; use the name of this node")
	}
	if o.Node == "" && (o.OnPeers != nil || o.PodCIDRs != nil || o.Publisher != nil) {
		return nil, errors.New("create a source of NetworkPolicies: Node is empty, and OnPeers, " +
			"PodCIDRs and Publisher need it; use the name of this node")
	}

	prefix := kubewatch.Prefix(o.AnnotationPrefix)
	if err := prefix.Validate(); err != nil {
		return nil, fmt.Errorf("create a source of NetworkPolicies: %w", err)
	}

	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	return &Source{config: cfg, opts: o, condition: corev1.PodConditionType(prefix.Key(kubewatch.AddressCondition))}, nil
}

// Run delivers the complete list of each kind, and then each change. Changes that arrive while the sink is busy are
// delivered together.
//
// With [Options.Node], the first list of Pods contains all Pods that the policies need. A later change that needs more
// Pods or the Nodes is held back until they are listed. This applies to policies, to local pods that have no IP yet,
// and to new labels on a local pod or a namespace. The wait ends after 15 seconds, and the rules then deny the missing
// pods. While a starting pod waits behind a change, its namespace has an extra policy that selects no labels.
//
// If the sink takes cluster policies, Run needs [Options.Node] and a configuration. It delivers an empty list while the
// ClusterNetworkPolicy CRD is absent, and notices at once when that changes. A CRD that does not serve v1beta1 or
// v1alpha2 is a failure. Nodes are watched only while a policy selects some, and for five more minutes. If Run may not
// list CRDs, it asks discovery every 10 to 20 seconds, and reports [ErrClusterPoliciesUnread] once the CRD exists.
//
// While the API server is down, Run sends one cheap request every two to four seconds, and its success restarts all
// watches. A request that is refused, also for overload, is retried at first after a second and later after 30 to 60
// seconds, but not before a Retry-After has passed. The delivered objects stay meanwhile. Run resumes its watches, and
// lists again only after an outage of 30 seconds or a refusal, or if the API server has dropped the history or is back
// at an older state.
//
// For each of [Options.Informers], Run adds a handler, and removes it when it returns. A list is complete when that
// handler has seen every object. An informer does not report outages, so Run requests /version after 30 seconds without
// events, and calls OnError if that fails twice. The error clears once each informer has received an event, or a minute
// after the API server has returned.
//
// Run returns nil when ctx ends. It returns an error only if the configuration cannot be used, for instance because a
// certificate file is missing, or if an informer has stopped or has unusable objects; OnError gets the error of an
// informer, too. The delivered objects stay.
func (s *Source) Run(ctx context.Context, sink policy.Sink) error {
	ctx, cancel := context.WithCancel(wait.WithOutages(ctx))
	defer cancel()

	r := &run{Source: s, cancel: cancel, failures: map[string]kubewatch.Failure{}}
	err := cmp.Or(r.addMonitor(), r.addResources(sink))
	if err == nil {
		var running sync.WaitGroup
		for _, loop := range r.loops {
			running.Go(func() { loop(ctx) })
		}
		running.Wait()
		err = r.err
	}
	if err != nil {
		return fmt.Errorf("watch NetworkPolicies: %w", err)
	}
	return nil
}

// run is the state that the resources of one Run share.
type run struct {
	*Source
	loops   []func(context.Context)
	monitor *kubewatch.Monitor // nil without informers or without a configuration
	cancel  context.CancelFunc

	mu       sync.Mutex
	failures map[string]kubewatch.Failure // by resource
	err      error                        // the error that ends the run
}

func namespaceResource() kubewatch.Resource {
	return kubewatch.Resource{Kind: "Namespace", Name: "namespaces"}
}

func podResource() kubewatch.Resource {
	return kubewatch.Resource{
		Kind: "Pod", Name: "pods", Namespaced: true, Fields: "status.phase!=Succeeded,status.phase!=Failed",
	}
}

// addResources adds the loops that feed the sink. With [Options.Node] the objects go through a [join], which watches
// the Pods of other nodes only on demand.
func (r *run) addResources(sink policy.Sink) error {
	policies := kubewatch.Resource{
		Group: networkingv1.GroupName, Kind: "NetworkPolicy", Name: "networkpolicies", Namespaced: true,
	}

	informers := r.opts.Informers
	if sink.ClusterPolicies != nil && (r.opts.Node == "" || r.config == nil) {
		return errors.New("the sink takes cluster policies, which need Node and the configuration of the API server; " +
			"pass both to New")
	}

	if r.opts.Node == "" {
		return cmp.Or(addFeed(r, podResource(), informers.Pods, ConvertPod, podKey, drainInto(sink.Pods)),
			addFeed(r, policies, informers.NetworkPolicies, policyOf, policyKey, drainInto(sink.Policies)),
			addFeed(r, namespaceResource(), informers.Namespaces, namespaceOf, namespaceKey, drainInto(sink.Namespaces)))
	}

	j := newJoin(r, sink)
	r.loops = append(r.loops, j.keepWatches)
	if sink.ClusterPolicies != nil {
		if err := j.addClusterPolicies(); err != nil {
			return err
		}
	}

	own := podResource()
	own.Fields += ",spec.nodeName=" + fields.EscapeValue(r.opts.Node)
	own.Few = true
	return cmp.Or(addFeed(r, own, cmp.Or(informers.NodePods, informers.Pods), j.ownPod, entryKey, j.deliverOwn),
		addFeed(r, policies, informers.NetworkPolicies, policyOf, policyKey, j.deliverPolicies),
		addFeed(r, namespaceResource(), informers.Namespaces, namespaceOf, namespaceKey, j.deliverNamespaces))
}

// drainInto returns a function that drains a queue into a sink.
func drainInto[T any](sink policy.Objects[T]) func(*queue[T]) {
	return func(q *queue[T]) { q.deliver(sink) }
}

// addFeed adds a loop to the run that watches one resource, queues its changes and calls deliver.
func addFeed[O any, P kubewatch.Pointer[O], T any](r *run, resource kubewatch.Resource, informer cache.SharedInformer,
	convert func(P) (T, bool), keyOf func(T) key, deliver func(*queue[T]),
) error {
	resource.Urgent = r.opts.Waiting
	feed, err := newFeed(r, resource, informer, convert)
	if err != nil {
		return err
	}

	q := &queue[T]{keyOf: keyOf}
	r.loops = append(r.loops, func(ctx context.Context) {
		r.stopOnError(feed(ctx, q, func(failure kubewatch.Failure) {
			deliver(q)
			r.report(resource.Name, failure)
		}))
	})
	return nil
}

func newWatcher[O any, P kubewatch.Pointer[O], T any](s *Source,
	resource kubewatch.Resource, convert func(P) (T, bool),
) (*kubewatch.Watcher[T], error) {
	resource.Version, resource.Reader = cmp.Or(resource.Version, "v1"), "cnikit/overlay/policy/kube"
	resource.Forbidden = "add the verbs list and watch on this resource to the ClusterRole of this user"
	resource.Newest = true // a restart must not bring back older rules
	return kubewatch.New(s.config, resource, convert, s.opts.Log)
}

// stopOnError ends the run if a feed has returned an error. The first error also goes to OnError, so that a caller that
// restarts Run knows that the delivered objects are stale in the meantime.
func (r *run) stopOnError(err error) {
	r.mu.Lock()
	first := err != nil && r.err == nil
	r.err = cmp.Or(r.err, err)
	r.mu.Unlock()

	if first {
		r.report("informer", kubewatch.Failure{Err: err, Cause: "ended"})
		r.cancel()
	}
}

// report records the state of a resource's watch. If the cause of failure has changed, it logs that and calls OnError.
func (r *run) report(resource string, failure kubewatch.Failure) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if failure.Cause == r.failures[resource].Cause {
		return
	}
	r.failures[resource] = failure

	if failure.Err != nil {
		r.opts.Log.Warn("cannot watch the objects that policies need", "error", failure.Err)
	} else {
		r.opts.Log.Info("resumed watching the objects that policies need", "resource", resource)
	}

	var all []error
	for _, name := range slices.Sorted(maps.Keys(r.failures)) {
		all = append(all, r.failures[name].Err)
	}
	if r.opts.OnError != nil {
		r.opts.OnError(errors.Join(all...))
	}
}
