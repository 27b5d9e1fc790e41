package kube

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	goruntime "runtime"
	"time"

	"github.com/go-logr/logr"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	utilnet "k8s.io/apimachinery/pkg/util/net"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

const (
	listTimeout  = 2 * time.Minute // of one list; the API server stops after one minute
	patchTimeout = 30 * time.Second
	watchGrace   = 30 * time.Second // after the end time that a watch requests from the API server
)

// nodes lists and watches the Nodes of a cluster, and records failures. It implements [cache.ListerWatcher].
type nodes struct {
	*cache.ListWatch
	client rest.Interface
	http   *http.Client
	params runtime.ParameterCodec
	server string
	health health
}

// newNodes returns a client for core/v1 with a scheme of its own. It reads the files that config names.
func newNodes(config *rest.Config, log *slog.Logger) (*nodes, error) {
	scheme := runtime.NewScheme()
	if err := corev1.AddToScheme(scheme); err != nil {
		return nil, err
	}
	config = rest.CopyConfig(config)
	config.APIPath, config.GroupVersion = "/api", &corev1.SchemeGroupVersion
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	config.AcceptContentTypes = runtime.ContentTypeProtobuf + "," + runtime.ContentTypeJSON
	config.Timeout = 0
	config.WarningHandler, config.WarningHandlerWithContext = nil, warnings{log}
	if config.UserAgent == "" {
		config.UserAgent = userAgent()
	}
	config.Wrap(func(next http.RoundTripper) http.RoundTripper { return transport{next} })
	client, err := rest.HTTPClientFor(config)
	if err != nil {
		return nil, err
	}
	api, err := rest.RESTClientForConfigAndClient(config, client)
	if err != nil {
		return nil, err
	}
	n := &nodes{client: api, http: client, params: runtime.NewParameterCodec(scheme), server: config.Host, health: newHealth()}
	n.ListWatch = &cache.ListWatch{ListWithContextFunc: n.list, WatchFuncWithContext: n.watch}
	return n, nil
}

func userAgent() string {
	return fmt.Sprintf("%s (%s/%s) cnikit/overlay/kube", filepath.Base(os.Args[0]), goruntime.GOOS, goruntime.GOARCH)
}

// close closes idle connections.
func (n *nodes) close() { utilnet.CloseIdleConnectionsFor(n.http.Transport) }

// list gets the Nodes, or one page of them.
func (n *nodes) list(ctx context.Context, o metav1.ListOptions) (runtime.Object, error) {
	n.health.begin(false)
	attempt, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	attempt, wire := trace(attempt)
	list := &corev1.NodeList{}
	// The client does not repeat requests by itself: each failure must be recorded, and the reflector waits and retries.
	err := n.client.Get().Resource("nodes").VersionedParams(&o, n.params).MaxRetries(0).Do(attempt).Into(list)
	if err == nil {
		return list, nil
	}
	if !expired(err) {
		n.health.fail(explain("list", n.server, err, wire.err != nil))
	}
	return nil, err
}

// errCut makes the reflector continue with a plain list. It would otherwise repeat an interrupted streamed list at once and
// without end: ten thousand requests per second, from each node, to an API server that has just been too busy to complete the
// list.
var errCut = errors.New("the streamed list ended before it was complete")

// watch starts a watch. With initial events it is a streamed list; if that fails, the reflector sends a plain list request.
func (n *nodes) watch(ctx context.Context, o metav1.ListOptions) (watch.Interface, error) {
	streamed := o.SendInitialEvents != nil && *o.SendInitialEvents
	if cut := n.health.begin(streamed); cut && streamed {
		n.health.refused()
		return nil, errCut
	}
	var limit time.Duration
	if o.TimeoutSeconds != nil {
		limit = time.Duration(*o.TimeoutSeconds) * time.Second
	}
	attempt, cancel := context.WithTimeout(ctx, limit+watchGrace)
	o.Watch = true
	events, wire, err := n.open(attempt, o, limit)
	if err == nil {
		if !streamed {
			n.health.good()
		}
		return stream{events, cancel}, nil
	}
	cancel()
	n.health.refused()
	if !expired(err) && (!streamed || wire) {
		n.health.fail(explain("watch", n.server, err, wire))
	}
	if streamed && (utilnet.IsConnectionRefused(err) || apierrors.IsTooManyRequests(err)) {
		return nil, opaque{err}
	}
	return nil, err
}

// open sends the request of a watch. wire is true if no answer was received. The client turns some of these errors into an
// empty watch, which would hide an unreachable API server.
func (n *nodes) open(ctx context.Context, o metav1.ListOptions, limit time.Duration) (_ watch.Interface, wire bool, _ error) {
	ctx, trace := trace(ctx)
	events, err := n.client.Get().Resource("nodes").VersionedParams(&o, n.params).Timeout(limit).MaxRetries(0).Watch(ctx)
	if err == nil && trace.err != nil {
		events.Stop()
		err = trace.err
	}
	return events, trace.err != nil, err
}

// expired reports whether the resource version is too old or too new for the API server; the reflector then sends a new
// request.
func expired(err error) bool {
	return apierrors.IsResourceExpired(err) || apierrors.IsGone(err) ||
		apierrors.HasStatusCause(err, metav1.CauseTypeResourceVersionTooLarge)
}

// stream is a watch that ends its context.
type stream struct {
	watch.Interface
	cancel context.CancelFunc
}

// Stop implements [watch.Interface].
func (s stream) Stop() {
	s.Interface.Stop()
	s.cancel()
}

// opaque hides the kind of an error. After an error that looks temporary, the reflector would repeat a streamed list after a
// wait that ignores the end of the context. After any other error it continues with a plain list, fails, and waits correctly.
type opaque struct{ err error }

// Error implements error.
func (o opaque) Error() string { return o.err.Error() }

// transport records the error of an exchange in the context of its request.
type transport struct{ next http.RoundTripper }

// RoundTrip implements [http.RoundTripper].
func (t transport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := t.next.RoundTrip(r)
	if e, ok := r.Context().Value(exchangeKey{}).(*exchange); ok {
		e.err = err
	}
	return resp, err
}

// WrappedRoundTripper returns the inner transport, so that apimachinery can close its idle connections.
func (t transport) WrappedRoundTripper() http.RoundTripper { return t.next }

type exchangeKey struct{}

// exchange holds the result of the last exchange of a request.
type exchange struct{ err error }

// trace returns a context in which transport records the error of an exchange.
func trace(ctx context.Context) (context.Context, *exchange) {
	e := &exchange{}
	return context.WithValue(ctx, exchangeKey{}, e), e
}

// clientLogger returns a logger for client-go that writes to log at debug level. client-go logs errors on each attempt, and
// Run reports them once.
func clientLogger(log *slog.Logger) logr.Logger {
	return logr.FromSlogHandler(debugging{log.Handler()}).WithName("client-go")
}

// debugging is a handler that writes all records at debug level.
type debugging struct{ slog.Handler }

// Enabled implements [slog.Handler]. It omits the verbosity of client-go above 4, which logs each request.
func (d debugging) Enabled(ctx context.Context, level slog.Level) bool {
	return level >= slog.LevelDebug && d.Handler.Enabled(ctx, slog.LevelDebug)
}

// Handle implements [slog.Handler]. It checks the level again, because logr does not call Enabled before it logs an error.
func (d debugging) Handle(ctx context.Context, r slog.Record) error {
	if !d.Handler.Enabled(ctx, slog.LevelDebug) {
		return nil
	}
	r.Level = slog.LevelDebug
	return d.Handler.Handle(ctx, r)
}

// WithAttrs implements [slog.Handler].
func (d debugging) WithAttrs(attrs []slog.Attr) slog.Handler {
	return debugging{d.Handler.WithAttrs(attrs)}
}

// WithGroup implements [slog.Handler].
func (d debugging) WithGroup(name string) slog.Handler { return debugging{d.Handler.WithGroup(name)} }

// warnings logs the warnings of the API server.
type warnings struct{ log *slog.Logger }

// HandleWarningHeaderWithContext implements [rest.WarningHandlerWithContext].
func (w warnings) HandleWarningHeaderWithContext(ctx context.Context, _ int, _ string, text string) {
	w.log.DebugContext(ctx, "API server warns", "warning", text)
}
