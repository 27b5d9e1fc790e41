package kube

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"
	certutil "k8s.io/client-go/util/cert"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/reconcile"
)

// AddressAnnotation is the default Node annotation for the node's IPs, such as "192.0.2.1,2001:db8::1",
// which replace its InternalIPs. It is set by an operator, or by an agent that advertises an interface's addresses.
const AddressAnnotation = "cnikit.io/underlay-address"

// PublicAddressAnnotation is the annotation for the IP at which other sites reach a Node behind NAT, such as
// "203.0.113.1", or one of each family. The InternalIPs, or the addresses in "cnikit.io/underlay-address", are then
// treated as private.
const PublicAddressAnnotation = "cnikit.io/public-address"

// NoPublicAddress is the value of [PublicAddressAnnotation] for a Node that can only dial out.
const NoPublicAddress = "none"

// SiteLabel is the default label of a Node for its site. Nodes of one site reach each other at their private addresses.
const SiteLabel = "cnikit.io/site"

// Options configure a [Source]. The zero value is usable. The callbacks may be nil; they are called from Run, on the
// goroutine that calls the sink.
type Options struct {
	Log *slog.Logger // nil discards

	// Informer is the program's informer for all Nodes. With it the source does not list or watch, see
	// [Source.Run]. The program starts it, before or after Run. A transform must keep the type *corev1.Node, the
	// resourceVersion and the fields that [Convert] reads, and for [Source.SetCondition] status.conditions.
	Informer cache.SharedInformer

	// OnError is called when the Nodes cannot be listed or watched, or the first list takes more than 30 seconds.
	// It is called once while the cause stays the same, even if the request is repeated. Delivered Nodes stay.
	// The error wraps the status error of the API server, if the server sent one.
	OnError func(error)
	// OnGood is called when Nodes are watched again after an error. A list that preceded the watch has been
	// delivered by then.
	OnGood func()

	// AnnotationPrefix is a DNS name such as "mynet.example.com" that replaces "cnikit.io" in all annotations that the
	// source reads and writes. Each network of a cluster needs its own. [SiteLabel] describes the Node, and stays.
	AnnotationPrefix string
	// AddressAnnotation is the annotation of a Node with its addresses on the network between the nodes, separated by
	// commas, the preferred one first; default [AddressAnnotation]. It replaces the InternalIPs of the Node's status,
	// which are used for a Node whose annotation is missing or empty.
	AddressAnnotation string
	// AddressTypes are the types of status.addresses to use, the preferred one first; default: only InternalIP.
	// If it omits InternalIP, those are the private addresses of the Node.
	AddressTypes []string
	// SiteLabel is the label of a Node with its site, such as "topology.kubernetes.io/region"; default [SiteLabel].
	SiteLabel string
	// SkipTunnel ignores [TunnelAnnotation] and the annotations with [DataAnnotationPrefix]. It is for a network that
	// takes only the addresses from the annotations of another one, and therefore must not advertise.
	SkipTunnel bool

	// OnAdvertiseError is called when [Source.Advertise] begins to fail, and with nil when the failure has ended.
	// Unlike the other callbacks it is called on a goroutine of its own.
	OnAdvertiseError func(error)
	// OnConditionError and OnEventError are the same for [Source.SetCondition] and [Source.Record].
	OnConditionError, OnEventError func(error)
}

// A Source delivers the Nodes of a cluster.
type Source struct {
	config *rest.Config // for requests to the API server; may be nil with an informer
	server string       // names the API server in messages, even without a config
	opts   Options

	advertised atomic.Pointer[Advertisement]
	compare    chan struct{} // capacity 1; signals that the advertisement may differ from its Node

	condition        atomic.Pointer[Condition]
	compareCondition chan struct{} // like compare
	events           *eventQueue
}

var _ overlay.Source = (*Source)(nil)

// New returns a source that reads from the API server of cfg; [Config] returns a cfg. New does no I/O. cfg is copied.
// Its field Timeout is ignored, because it would interrupt a watch.
//
// With [Options].Informer, cfg may be nil, as in a test with a fake clientset. The source then cannot write, and does
// not notice outages.
func New(cfg *rest.Config, o Options) (*Source, error) {
	server := "the informer's API server"
	switch {
	case cfg != nil:
		if _, _, err := rest.DefaultServerUrlFor(cfg); err != nil {
			return nil, fmt.Errorf("create a source of Kubernetes Nodes: Host=%q: %w; write it like https://192.0.2.1:6443",
				cfg.Host, err)
		}
		server = cfg.Host
		cfg = rest.CopyConfig(cfg)
	case o.Informer == nil:
		return nil, errors.New("create a source of Kubernetes Nodes: the configuration of the API server is nil; use Config")
	}

	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	if err := kubewatch.Prefix(o.AnnotationPrefix).Validate(); err != nil {
		return nil, fmt.Errorf("create a source of Kubernetes Nodes: %w", err)
	}
	o.AddressTypes = slices.Clone(o.AddressTypes)
	for _, t := range o.AddressTypes {
		if t != string(corev1.NodeInternalIP) && t != string(corev1.NodeExternalIP) {
			return nil, fmt.Errorf(
				"create a source of Kubernetes Nodes: address type %q: is not an IP address type; use InternalIP or ExternalIP", t)
		}
	}
	if reasons := validation.IsQualifiedName(o.SiteLabel); o.SiteLabel != "" && len(reasons) > 0 {
		return nil, fmt.Errorf("create a source of Kubernetes Nodes: site label %q: is not a valid label key; "+
			"write it like %s", o.SiteLabel, SiteLabel)
	}

	return &Source{
		config: cfg, server: server, opts: o,
		compare: make(chan struct{}, 1), compareCondition: make(chan struct{}, 1),
		events: &eventQueue{filled: make(chan struct{}, 1)},
	}, nil
}

// Run implements [overlay.Source]. It first delivers all Nodes by one Replace, as soon as it has the complete list.
// Then it delivers each changed Node by Upsert or Delete, or by [overlay.Amend] if many change at once,
// as after an outage. A change of a Node that does not affect a field of [overlay.Node] is not delivered. A Node
// that was deleted and recreated under its name is delivered with its new UID, even if the deletion was not observed.
// An event that is older than the last event of its Node is ignored.
//
// A list that lacks Nodes is delivered by Replace, so that the sink can check it. If the API server has returned to an
// older state, as after a restore from a backup, the lost Nodes stay, and Run calls [Options].OnError, until they exist
// again, are deleted, or other Nodes have their addresses or Pod CIDRs.
//
// The sink may be slow: pending changes are limited to one per Node, and the API server does not wait.
//
// While the API server is unreachable or refuses requests, Run calls [Options].OnError and retries, at first after a
// second and later after 30 to 60 seconds, but not before a Retry-After has passed; delivered nodes stay. It resumes
// its watch after an outage of less than 30 seconds. HTTP/2 pings detect a dead connection within 45 seconds.
//
// With [Options].Informer, Run adds a handler to it, and removes the handler when it returns. The first Replace follows
// when that handler has seen every Node. An informer does not report outages, so Run requests /version after 30 seconds
// without news, and calls OnError if that fails twice. The error ends when the informer receives something, or
// a minute after the API server has returned.
//
// Run returns nil when ctx ends. It returns an error only when cfg cannot be used, for instance because a certificate
// file is missing, or when the informer has stopped or has objects of another type. All its goroutines end with it,
// except the goroutines of client-go that watch each pair of files with a client certificate: the next Run uses them
// again.
func (s *Source) Run(ctx context.Context, sink overlay.Sink) error {
	if err := s.watch(ctx, sink); err != nil {
		return fmt.Errorf("watch Kubernetes Nodes: %w", err)
	}
	return nil
}

// watch implements Run. It mirrors the Nodes, from the program's informer or else from its own watch, and delivers
// them to sink. Meanwhile it runs the writers, which send annotations, the Node condition and Events to the API
// server.
func (s *Source) watch(ctx context.Context, sink overlay.Sink) error {
	mirror := newMirror(s.opts)
	api := &apiClient{server: s.server}

	// With an informer, the watcher only provides the writers' client and detects outages.
	var watcher *kubewatch.Watcher[*nodeEvent]
	if s.config != nil {
		var err error
		if watcher, err = s.newWatcher(mirror); err != nil {
			return err
		}
		api.client = watcher.Client
	}

	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	for _, w := range s.writers() {
		running.Go(func() { w.run(ctx, s.opts.Log, api, mirror) })
	}

	r := &run{Source: s, sink: sink, mirror: mirror}
	if s.opts.Informer == nil {
		return watcher.Feed(ctx, mirror, r.deliver)
	}

	informed := kubewatch.Informed[*corev1.Node, *nodeEvent]{
		Informer: s.opts.Informer, Name: "nodes", Convert: mirror.convert,
	}
	if watcher != nil {
		informed.Monitor = watcher.Monitor()
		running.Go(func() { informed.Monitor.Run(ctx) })
	}
	return informed.Run(ctx, mirror, r.deliver)
}

func (s *Source) newWatcher(m *mirror) (*kubewatch.Watcher[*nodeEvent], error) {
	return kubewatch.New(s.config, kubewatch.Resource{
		Version: "v1", Kind: "Node", Name: "nodes", Reader: "cnikit/overlay/kube",
		Forbidden: "bind a ClusterRole with the verbs get, " +
			`list and watch on "nodes" of apiGroup "" to this user with a ClusterRoleBinding`,
	}, m.convert, s.opts.Log)
}

// run is the state of one Run.
type run struct {
	*Source
	sink     overlay.Sink
	mirror   *mirror
	reported string // the cause of the last reported error, while it lasts
}

// deliver delivers changes, then a new failure or its end, and wakes the writers.
func (r *run) deliver(failure kubewatch.Failure) {
	lost := r.mirror.lost() // read this first, so that we never report a recovery before the sink has seen it
	r.mirror.deliver(r.sink)

	if failure.Err == nil && len(lost) > 0 {
		failure = restoreFailure(r.server, lost)
	}
	switch {
	case failure.Cause == r.reported:
	case failure.Err != nil:
		r.reportError(failure.Err)
	default:
		r.opts.Log.Info("resumed watching Kubernetes Nodes", "server", r.server)
		if r.opts.OnGood != nil {
			r.opts.OnGood()
		}
	}
	r.reported = failure.Cause

	if r.advertised.Load() != nil {
		wait.Notify(r.compare)
	}
	if r.condition.Load() != nil {
		wait.Notify(r.compareCondition)
	}
}

// restoreFailure returns the failure of an API server that has lost Nodes.
func restoreFailure(server string, lost []string) kubewatch.Failure {
	more := ""
	if len(lost) > 1 {
		more = fmt.Sprintf(" and %d more", len(lost)-1)
	}
	return kubewatch.Failed(reconcile.Finding{
		Code: codes.APIRestored, Subject: "nodes",
		Message: fmt.Sprintf("list nodes at %s: the API server has reverted to an older state, which lacks Node %q%s",
			server, lost[0], more),
		Fix: "restart the kubelet on that node so that it registers again, " +
			"or restart this program if the node no longer exists",
	})
}

func (r *run) reportError(err error) {
	meanwhile := "no list of nodes has arrived since the start" // The sink may have a stored one.
	if r.mirror.complete() {
		meanwhile = "the last known nodes stay in use"
	}
	err = fmt.Errorf("%w; %s", err, meanwhile)

	r.opts.Log.Warn("Kubernetes Nodes cannot be watched", "server", r.server, "error", err)
	if r.opts.OnError != nil {
		r.opts.OnError(err)
	}
}

// serviceAccountCA is the path of the cluster's certificate in a pod.
const serviceAccountCA = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"

// Config returns the configuration for the API server: from the current context of a kubeconfig file, or with "" from
// the environment of a pod and the volume of its ServiceAccount. It reads files, and does not open connections.
//
// The client reads the token of a ServiceAccount again before it expires, and also files with a token or a client
// certificate that a kubeconfig names. A [Source] also rereads the file of the CA. The kubeconfig itself is read once:
// restart the program after you replace it.
func Config(kubeconfig string) (*rest.Config, error) {
	if kubeconfig == "" {
		return inCluster()
	}

	file, err := clientcmd.LoadFromFile(kubeconfig)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("read kubeconfig: %w; create it, or omit it to use the pod's ServiceAccount", err)
	case err != nil:
		return nil, fmt.Errorf("read kubeconfig %s: %w", kubeconfig, err)
	case file.CurrentContext == "":
		return nil, fmt.Errorf("read kubeconfig %s: current-context is not set; choose one with kubectl config use-context",
			kubeconfig)
	}

	// Paths in the file are relative to the file.
	if err := clientcmd.ResolveLocalPaths(file); err != nil {
		return nil, fmt.Errorf("read kubeconfig %s: %w", kubeconfig, err)
	}

	config, err := clientcmd.NewDefaultClientConfig(*file, &clientcmd.ConfigOverrides{}).ClientConfig()
	if err != nil {
		return nil, fmt.Errorf("read kubeconfig %s: context %q: %w", kubeconfig, file.CurrentContext, err)
	}
	return config, nil
}

// inCluster is [rest.InClusterConfig] with errors that say how to fix the pod.
func inCluster() (*rest.Config, error) {
	const doing = "read the ServiceAccount of the pod"
	const mountFix = "give the pod a serviceAccountName and leave automountServiceAccountToken on, or use a kubeconfig"
	if os.Getenv("KUBERNETES_SERVICE_HOST") == "" || os.Getenv("KUBERNETES_SERVICE_PORT") == "" {
		return nil, fmt.Errorf("%s: KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are not set; "+
			"run this in a pod, set both, or use a kubeconfig", doing)
	}

	if _, err := certutil.NewPool(serviceAccountCA); err != nil { // InClusterConfig would ignore the error
		return nil, fmt.Errorf("%s: %w; %s", doing, err, mountFix)
	}

	config, err := rest.InClusterConfig()
	if err != nil {
		return nil, fmt.Errorf("%s: %w; %s", doing, err, mountFix)
	}
	return config, nil
}
