package kube

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"

	"github.com/go-logr/logr"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/kubeca"
	"github.com/cnikit/cnikit/overlay/policy"
)

// Options configure a [Source]. The zero value is usable.
type Options struct {
	Log *slog.Logger // nil discards

	// OnError is called with the joined errors of all resources that cannot be listed or watched, whenever the causes change, and
	// with nil when all are watched again. Calls do not overlap.
	OnError func(error)
}

// A Source delivers the objects of a cluster.
type Source struct {
	config *rest.Config
	opts   Options
}

// New returns a source that reads from the API server of cfg. It does no I/O. cfg is copied. Its field Timeout is ignored, because
// it would interrupt a watch.
func New(cfg *rest.Config, o Options) (*Source, error) {
	if cfg == nil {
		return nil, errors.New("make a source of NetworkPolicies: the configuration of the API server is nil; use Config of package overlay/kube")
	}
	if _, _, err := rest.DefaultServerUrlFor(cfg); err != nil {
		return nil, fmt.Errorf("make a source of NetworkPolicies: Host=%q: %w; write it like https://192.0.2.1:6443", cfg.Host, err)
	}
	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	return &Source{rest.CopyConfig(cfg), o}, nil
}

// Run delivers the complete list of each kind, and then each change. After a failure it lists again, at first within a second and
// later within 30 seconds; the delivered objects stay meanwhile. Run returns nil when ctx ends, and an error only if the
// configuration cannot be used, for instance because a certificate file is missing.
func (s *Source) Run(ctx context.Context, sink policy.Sink) error {
	c := &client{Source: s, failures: map[string]error{}}
	if _, err := s.connect(); err != nil {
		return fmt.Errorf("watch NetworkPolicies: %w", err)
	}
	ctx = logr.NewContext(ctx, logr.Discard()) // client-go would print the errors that Run reports
	var running sync.WaitGroup
	for _, r := range []interface{ follow(context.Context) }{
		&resource[*corev1.Pod, policy.Pod]{
			client: c, path: "/api/v1/pods", fields: "status.phase!=Succeeded,status.phase!=Failed", convert: podOf, sink: sink.Pods,
		},
		&resource[*corev1.Namespace, policy.Namespace]{client: c, path: "/api/v1/namespaces", convert: namespaceOf, sink: sink.Namespaces},
		&resource[*networkingv1.NetworkPolicy, policy.Policy]{
			client: c, path: "/apis/networking.k8s.io/v1/networkpolicies", sink: sink.Policies,
			convert: func(p *networkingv1.NetworkPolicy) (policy.Policy, bool) { return Convert(p), true },
		},
	} {
		running.Go(func() { r.follow(ctx) })
	}
	running.Wait()
	return nil
}

// A client is the state that the resources of one Run share.
type client struct {
	*Source

	mu       sync.Mutex
	failures map[string]error // by path
}

// connect reads the files that the configuration names. client-go shares connections while their content is the same.
func (s *Source) connect() (*rest.RESTClient, error) {
	scheme := runtime.NewScheme()
	if err := errors.Join(corev1.AddToScheme(scheme), networkingv1.AddToScheme(scheme)); err != nil {
		return nil, err
	}
	config, err := kubeca.Load(s.config)
	if err != nil {
		return nil, err
	}
	config.GroupVersion = &corev1.SchemeGroupVersion
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	config.AcceptContentTypes = runtime.ContentTypeProtobuf + "," + runtime.ContentTypeJSON
	config.Timeout = 0
	config.QPS = cmp.Or(config.QPS, -1) // each resource has one request at a time
	config.UserAgent = cmp.Or(config.UserAgent, "cnikit/overlay/policy/kube")
	return rest.RESTClientFor(config)
}

// report records the state of a resource, and publishes a change.
func (c *client) report(path string, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if fmt.Sprint(err) == fmt.Sprint(c.failures[path]) {
		return
	}
	if c.failures[path] = err; err != nil {
		c.opts.Log.Warn("objects for policies cannot be watched", "error", err)
	} else {
		c.opts.Log.Info("objects for policies are watched again", "path", path)
	}
	var all []error
	for _, path := range slices.Sorted(maps.Keys(c.failures)) {
		all = append(all, c.failures[path])
	}
	if c.opts.OnError != nil {
		c.opts.OnError(errors.Join(all...))
	}
}
