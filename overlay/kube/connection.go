package kube

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	goruntime "runtime"
	"sync"

	"github.com/go-logr/logr"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	utilnet "k8s.io/apimachinery/pkg/util/net"
	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/kubeca"
)

// A connection is a client for core/v1 with a scheme of its own.
type connection struct {
	server  string
	params  runtime.ParameterCodec
	decoder runtime.Decoder
	config  *rest.Config

	mu   sync.Mutex
	rest *rest.RESTClient
	ca   []byte // that rest trusts
}

func newConnection(config *rest.Config, log *slog.Logger) (*connection, error) {
	scheme := runtime.NewScheme()
	if err := corev1.AddToScheme(scheme); err != nil {
		return nil, err
	}
	codecs := serializer.NewCodecFactory(scheme)
	config = rest.CopyConfig(config)
	config.APIPath, config.GroupVersion = "/api", &corev1.SchemeGroupVersion
	config.NegotiatedSerializer = leanCodecs{codecs.WithoutConversion()}
	config.AcceptContentTypes = runtime.ContentTypeProtobuf + "," + runtime.ContentTypeJSON
	config.Timeout = 0
	config.WarningHandler, config.WarningHandlerWithContext = nil, warnings{log}
	if config.UserAgent == "" {
		config.UserAgent = fmt.Sprintf("%s (%s/%s) cnikit/overlay/kube", program(), goruntime.GOOS, goruntime.GOARCH)
	}
	config.Wrap(func(next http.RoundTripper) http.RoundTripper { return transport{next} })
	c := &connection{server: config.Host, params: runtime.NewParameterCodec(scheme), decoder: codecs.UniversalDeserializer(), config: config}
	return c, c.renew()
}

func program() string { return filepath.Base(os.Args[0]) }

// client returns the client for the next request.
func (c *connection) client() *rest.RESTClient {
	c.mu.Lock()
	defer c.mu.Unlock()
	_ = c.renew() // the last CA stays in use; if it is outdated, the request reports it
	return c.rest
}

// renew makes the first client, and a new one when the file of the CA has changed: client-go reads it only once.
func (c *connection) renew() error {
	config, err := kubeca.Load(c.config)
	if err != nil {
		return err
	}
	if c.rest != nil && bytes.Equal(config.CAData, c.ca) {
		return nil
	}
	client, err := rest.RESTClientFor(config)
	if err != nil {
		return err
	}
	c.close()
	c.rest, c.ca = client, config.CAData
	return nil
}

// close closes idle connections.
func (c *connection) close() {
	if c.rest != nil {
		utilnet.CloseIdleConnectionsFor(c.rest.Client.Transport)
	}
}

// transport records the error of an exchange in the context of its request, and the progress of a streamed list.
type transport struct{ next http.RoundTripper }

// RoundTrip implements [http.RoundTripper].
func (t transport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := t.next.RoundTrip(r)
	if e, ok := r.Context().Value(exchangeKey{}).(*exchange); ok {
		e.err = err
	}
	if heard, ok := r.Context().Value(heardKey{}).(chan struct{}); ok && err == nil {
		resp.Body = heardBody{resp.Body, heard}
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
