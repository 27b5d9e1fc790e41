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

	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/follow"
	"github.com/cnikit/cnikit/overlay/policy"
)

// Options configure a [Source]. The zero value is usable.
type Options struct {
	Log *slog.Logger // nil discards

	// OnError is called with the joined errors of all resources that cannot be listed or watched, whenever the causes
	// change, and with nil when all are watched again. A first list that takes more than 30 seconds is an error, too.
	// Calls do not overlap.
	OnError func(error)

	// Node is the name of this node. With it, the source watches the Pods of other nodes only while a policy needs them,
	// and for five more minutes. Without it, the source always watches all Pods. The following fields need Node.
	Node string

	// OnPeers is called when the state of the Pods of other nodes changes: missing is true while a policy needs them
	// and their list is not complete. Their errors then go to OnPeers instead of OnError, because they do not delay the
	// isolation of a pod. Calls do not overlap.
	OnPeers func(missing bool, err error)

	// PodCIDRs returns the prefixes of a node's pods. With it, the source reads the addresses that a [Publisher] has
	// written, if they are inside these prefixes. It must not block.
	PodCIDRs func(node string) []netip.Prefix

	// Publisher receives the Pods of this node and the needs of the policies. It may be nil.
	Publisher *Publisher
}

// A Source delivers the objects of a cluster.
type Source struct {
	config *rest.Config
	opts   Options
}

// New returns a source that reads from the API server of cfg. It does no I/O. cfg is copied.
// Its field Timeout is ignored, because it would interrupt a watch.
func New(cfg *rest.Config, o Options) (*Source, error) {
	if cfg == nil {
		return nil, errors.New("make a source of NetworkPolicies: the configuration of the API server is nil; " +
			"use Config of package overlay/kube")
	}
	if _, _, err := rest.DefaultServerUrlFor(cfg); err != nil {
		return nil, fmt.Errorf("make a source of NetworkPolicies: Host=%q: %w; write it like https://192.0.2.1:6443",
			cfg.Host, err)
	}
	if o.Node == "" && (o.OnPeers != nil || o.PodCIDRs != nil || o.Publisher != nil) {
		return nil, errors.New("make a source of NetworkPolicies: Node is empty, and OnPeers, " +
			"PodCIDRs and Publisher need it; use the name of this node")
	}
	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	return &Source{rest.CopyConfig(cfg), o}, nil
}

// Run delivers the complete list of each kind, and then each change. Changes that arrive while the sink works are
// delivered together.
//
// With [Options.Node], the first list of Pods has all that the policies need. A later policy that needs the Pods of
// other nodes is delivered at once, and so denies these pods until they are listed.
//
// After a failure Run retries, at first after a second and later after 30 to 60 seconds, but not before a Retry-After
// has passed; the delivered objects stay meanwhile. It resumes its watches, and lists again only after an outage of 30
// seconds or a refusal, or if the API server has dropped the history or is back at an older state.
//
// Run returns nil when ctx ends, and an error only if the configuration cannot be used, for instance because a
// certificate file is missing.
func (s *Source) Run(ctx context.Context, sink policy.Sink) error {
	r := &run{Source: s, failures: map[string]follow.Failure{}}
	err := cmp.Or(
		r.addPodsAndPolicies(sink),
		add(r, follow.Resource{Kind: "Namespace", Name: "namespaces"}, namespaceOf, namespaceKey, into(sink.Namespaces)),
	)
	if err != nil {
		return fmt.Errorf("watch NetworkPolicies: %w", err)
	}
	var running sync.WaitGroup
	for _, follower := range r.followers {
		running.Go(func() { follower(ctx) })
	}
	running.Wait()
	return nil
}

// run is the state that the resources of one Run share.
type run struct {
	*Source
	followers []func(context.Context)

	mu       sync.Mutex
	failures map[string]follow.Failure // by resource
}

func podResource() follow.Resource {
	return follow.Resource{
		Kind: "Pod", Name: "pods", Namespaced: true, Fields: "status.phase!=Succeeded,status.phase!=Failed",
	}
}

func (r *run) addPodsAndPolicies(sink policy.Sink) error {
	policies := follow.Resource{
		Group: networkingv1.GroupName, Kind: "NetworkPolicy", Name: "networkpolicies", Namespaced: true,
	}
	if r.opts.Node == "" {
		return cmp.Or(add(r, podResource(), podOf, podKey, into(sink.Pods)),
			add(r, policies, policyOf, policyKey, into(sink.Policies)))
	}
	j := newJoin(r, sink)
	r.followers = append(r.followers, j.followPeers, j.reviewDoubts)
	own := podResource()
	own.Fields += ",spec.nodeName=" + fields.EscapeValue(r.opts.Node)
	return cmp.Or(add(r, own, j.ownPod, entryKey, j.deliverOwn), add(r, policies, policyOf, policyKey, j.deliverPolicies))
}

// into returns a function that empties a queue into a sink.
func into[T any](sink policy.Objects[T]) func(*queue[T]) {
	return func(q *queue[T]) { q.deliver(sink) }
}

// add adds the follower of a resource to a run.
func add[O any, P follow.Pointer[O], T any](r *run, resource follow.Resource, convert func(P) (T, bool),
	keyOf func(T) key, deliver func(*queue[T]),
) error {
	follower, err := newFollower(r.Source, resource, convert)
	if err != nil {
		return err
	}
	q := &queue[T]{keyOf: keyOf}
	r.followers = append(r.followers, func(ctx context.Context) {
		follower.Run(ctx, q, func(failure follow.Failure) {
			deliver(q)
			r.report(resource.Name, failure)
		})
	})
	return nil
}

func newFollower[O any, P follow.Pointer[O], T any](s *Source,
	resource follow.Resource, convert func(P) (T, bool),
) (*follow.Follower[T], error) {
	resource.Version, resource.Reader = "v1", "cnikit/overlay/policy/kube"
	resource.Forbidden = "add the verbs list and watch on this resource to the ClusterRole of this user"
	resource.Newest = true // a restart must not bring back older rules
	return follow.New(s.config, resource, convert, s.opts.Log)
}

// report records the state of a resource, and publishes a change.
func (r *run) report(resource string, failure follow.Failure) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if failure.Cause == r.failures[resource].Cause {
		return
	}
	if r.failures[resource] = failure; failure.Err != nil {
		r.opts.Log.Warn("objects for policies cannot be watched", "error", failure.Err)
	} else {
		r.opts.Log.Info("objects for policies are watched again", "resource", resource)
	}
	var all []error
	for _, name := range slices.Sorted(maps.Keys(r.failures)) {
		all = append(all, r.failures[name].Err)
	}
	if r.opts.OnError != nil {
		r.opts.OnError(errors.Join(all...))
	}
}
