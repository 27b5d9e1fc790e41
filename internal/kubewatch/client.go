package kubewatch

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	goruntime "runtime"
	"strconv"
	"sync"
	"time"

	"github.com/go-logr/logr"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	utilnet "k8s.io/apimachinery/pkg/util/net"
	"k8s.io/client-go/rest"
)

// A client is a REST client with a scheme for one kind. client-go shares the connections of clients with
// equal credentials.
type client struct {
	config *rest.Config
	params runtime.ParameterCodec

	mu   sync.Mutex
	rest *rest.RESTClient
	ca   []byte // the CA bundle that rest trusts
}

// newClient returns a client that decodes r into objects of example's type. It prefers protobuf if the type supports
// it, and leaves config unchanged.
func newClient(config *rest.Config, r Resource, example Object, log *slog.Logger) (*client, error) {
	version := schema.GroupVersion{Group: r.Group, Version: r.Version}
	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, version)
	if r.Kind != "" {
		scheme.AddKnownTypeWithName(version.WithKind(r.Kind), example)
	}

	config = rest.CopyConfig(config)
	config.APIPath, config.GroupVersion = "/apis", &version
	if r.Group == "" {
		config.APIPath = "/api"
	}

	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	if r.Kind == "" {
		config.NegotiatedSerializer = rawSerializer{config.NegotiatedSerializer}
	}
	config.AcceptContentTypes = runtime.ContentTypeJSON
	if _, ok := example.(message); ok {
		config.AcceptContentTypes = runtime.ContentTypeProtobuf + "," + runtime.ContentTypeJSON
	}

	config.Timeout = 0 // it would end a watch
	config.WarningHandler, config.WarningHandlerWithContext = nil, warningLogger{log}
	if config.UserAgent == "" {
		config.UserAgent = fmt.Sprintf("%s (%s/%s) %s", filepath.Base(os.Args[0]), goruntime.GOOS, goruntime.GOARCH, r.Reader)
	}
	config.Wrap(func(next http.RoundTripper) http.RoundTripper { return transport{next} })

	c := &client{config: config, params: runtime.NewParameterCodec(scheme)}
	return c, c.renew()
}

// get returns the client for the next request.
func (c *client) get() *rest.RESTClient {
	c.mu.Lock()
	defer c.mu.Unlock()
	_ = c.renew() // the last CA stays in use; if it is outdated, the request reports it
	return c.rest
}

// renew creates the first client, and a new one when the CA file has changed: client-go reads it only once.
func (c *client) renew() error {
	config, err := loadCA(c.config)
	if err != nil {
		return err
	}
	if c.rest != nil && bytes.Equal(config.CAData, c.ca) {
		return nil
	}

	renewed, err := rest.RESTClientFor(config)
	if err != nil {
		return err
	}

	if c.rest != nil {
		utilnet.CloseIdleConnectionsFor(c.rest.Client.Transport)
	}
	c.rest, c.ca = renewed, config.CAData
	return nil
}

// close closes idle connections.
func (c *client) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	utilnet.CloseIdleConnectionsFor(c.rest.Client.Transport)
}

// loadCA returns a copy of config with the current content of CAFile in CAData, unless CAData is set. Some versions of
// client-go cache the file by its name. An empty file is an error, because client-go would trust the CAs of the system.
func loadCA(config *rest.Config) (*rest.Config, error) {
	config = rest.CopyConfig(config)
	if config.CAFile == "" || len(config.CAData) > 0 {
		return config, nil
	}

	data, err := os.ReadFile(config.CAFile)
	if err != nil {
		return nil, err
	}
	if len(data) == 0 {
		return nil, fmt.Errorf("CAFile=%q: the file is empty; write the CA of the cluster to it", config.CAFile)
	}

	config.CAFile, config.CAData = "", data
	return config, nil
}

// An exchange has the results of a request that client-go may hide.
type exchange struct {
	err        error // set if no response was received
	retryAfter time.Duration
}

type exchangeKey struct{}

// transport fills the exchange in the context of a request.
type transport struct{ next http.RoundTripper }

// RoundTrip implements [http.RoundTripper].
func (t transport) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := t.next.RoundTrip(r)
	if e, ok := r.Context().Value(exchangeKey{}).(*exchange); ok {
		*e = exchange{err: err}
		if err == nil && resp.StatusCode >= http.StatusBadRequest {
			e.retryAfter = retryAfter(resp.Header.Get("Retry-After"))
		}
	}
	return resp, err
}

// WrappedRoundTripper returns the inner transport, so that apimachinery can close its idle connections.
func (t transport) WrappedRoundTripper() http.RoundTripper { return t.next }

// retryAfter parses a Retry-After header: seconds, or a date, as a proxy may send. It returns 0 for other text.
func retryAfter(value string) time.Duration {
	if date, err := http.ParseTime(value); err == nil {
		return time.Until(date)
	}
	seconds, _ := strconv.ParseInt(value, 10, 32)
	return time.Duration(seconds) * time.Second
}

// clientLogger returns a logger for client-go that writes to log at debug level. client-go logs errors on each attempt,
// and Run reports them once.
func clientLogger(log *slog.Logger) logr.Logger {
	return logr.FromSlogHandler(debugHandler{log.Handler()}).WithName("client-go")
}

// debugHandler writes all records at debug level.
type debugHandler struct{ slog.Handler }

// Enabled implements [slog.Handler]. It omits the verbosity of client-go above 4, which logs each request.
func (d debugHandler) Enabled(ctx context.Context, level slog.Level) bool {
	return level >= slog.LevelDebug && d.Handler.Enabled(ctx, slog.LevelDebug)
}

// Handle implements [slog.Handler]. It checks the level again, because logr does not call Enabled before it
// logs an error.
func (d debugHandler) Handle(ctx context.Context, r slog.Record) error {
	if !d.Handler.Enabled(ctx, slog.LevelDebug) {
		return nil
	}
	r.Level = slog.LevelDebug
	return d.Handler.Handle(ctx, r)
}

// WithAttrs implements [slog.Handler].
func (d debugHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return debugHandler{d.Handler.WithAttrs(attrs)}
}

// WithGroup implements [slog.Handler].
func (d debugHandler) WithGroup(name string) slog.Handler {
	return debugHandler{d.Handler.WithGroup(name)}
}

// warningLogger logs the API server's warnings.
type warningLogger struct{ log *slog.Logger }

// HandleWarningHeaderWithContext implements [rest.WarningHandlerWithContext].
func (w warningLogger) HandleWarningHeaderWithContext(ctx context.Context, _ int, _ string, text string) {
	w.log.DebugContext(ctx, "API server warns", "warning", text)
}
