package fakeapi

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"k8s.io/client-go/rest"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// ServeHTTP implements [http.Handler].
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if s.serve(w, r) != nil {
		panic(http.ErrAbortHandler)
	}
}

// An Endpoint is a port of a server on a loopback interface.
type Endpoint struct {
	*httptest.Server
	Address string // host and port

	api    *Server
	inside func(func() error) error
	tls    bool
}

// Listen serves until the test ends. inside is the method Do of a network namespace, or nil for that of the process.
// A server can have several endpoints.
func (s *Server) Listen(inside func(func() error) error) *Endpoint { return s.listen(inside, false) }

// ListenTLS is [Server.Listen] with TLS and HTTP/2.
func (s *Server) ListenTLS(inside func(func() error) error) *Endpoint { return s.listen(inside, true) }

func (s *Server) listen(inside func(func() error) error, tls bool) *Endpoint {
	if inside == nil {
		testenv.LoopbackUp()
		inside = func(fn func() error) error { return fn() }
	}
	e := &Endpoint{Address: "127.0.0.1:0", api: s, inside: inside, tls: tls}
	listener := e.bind()
	e.Address = listener.Addr().String()
	// An open connection keeps other programs from getting the port while the endpoint is down.
	s.must(inside(func() error {
		near, err := net.Dial("tcp", e.Address)
		if err == nil {
			s.t.Cleanup(func() { _ = near.Close() })
		}
		return err
	}))
	far, err := listener.Accept()
	s.must(err)
	s.t.Cleanup(func() { _ = far.Close() })
	e.start(listener)
	s.t.Cleanup(e.Down)
	return e
}

func (s *Server) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (e *Endpoint) bind() (listener net.Listener) {
	e.api.must(e.inside(func() (err error) {
		for began := time.Now(); ; time.Sleep(time.Millisecond) {
			listener, err = net.Listen("tcp", e.Address)
			// After Down, a child process of another test keeps the former listener from its fork to its exec.
			if !errors.Is(err, syscall.EADDRINUSE) || time.Since(began) > time.Minute {
				return err
			}
		}
	}))
	return listener
}

func (e *Endpoint) start(listener net.Listener) {
	quiet := slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	e.Server = &httptest.Server{
		Listener: listener, Config: &http.Server{Handler: e.api, ErrorLog: quiet}, EnableHTTP2: e.tls,
	}
	if e.tls {
		e.StartTLS()
	} else {
		e.Start()
	}
}

// Down closes all connections, and refuses new ones.
func (e *Endpoint) Down() {
	_ = e.Config.Close()
	e.Close()
}

// Up ends an outage.
func (e *Endpoint) Up() { e.start(e.bind()) }

// Kubeconfig writes a kubeconfig file for the endpoint, and returns its path.
func (e *Endpoint) Kubeconfig() string {
	path := filepath.Join(e.api.t.TempDir(), "kubeconfig")
	e.api.must(os.WriteFile(path, fmt.Appendf(nil, `current-context: c
contexts: [{name: c, context: {cluster: c}}]
clusters: [{name: c, cluster: {server: %q, insecure-skip-tls-verify: %t}}]`, e.URL, e.tls), 0o600))
	return path
}

// Config returns the configuration of a client that reaches the server without sockets and without a rate limit.
func (s *Server) Config() *rest.Config {
	return &rest.Config{Host: "http://127.0.0.1", Transport: transport{s}, QPS: -1}
}

type transport struct{ *Server }

// CloseIdleConnections keeps client-go from logging that it is missing.
func (transport) CloseIdleConnections() {}

func (t transport) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.Context().Err() != nil {
		return nil, context.Cause(r.Context())
	}
	ctx, cancel := context.WithCancel(r.Context())
	body, pipe := io.Pipe()
	context.AfterFunc(ctx, func() { pipe.CloseWithError(context.Cause(ctx)) })
	w := &pipeWriter{pipe: pipe, header: http.Header{}, begun: make(chan struct{})}
	go func() {
		defer cancel()
		err := t.serve(w, r.WithContext(ctx))
		if ctx.Err() != nil {
			err = context.Cause(ctx)
		}
		w.begin(http.StatusOK, err)
		pipe.CloseWithError(err)
	}()
	<-w.begun
	if w.err != nil {
		return nil, w.err
	}
	return &http.Response{StatusCode: w.code, Header: w.header, Body: responseBody{body, cancel}, Request: r}, nil
}

type responseBody struct {
	io.Reader
	cancel func()
}

func (b responseBody) Close() error {
	b.cancel()
	return nil
}

// A pipeWriter is the server's end of a response without sockets.
type pipeWriter struct {
	pipe   io.Writer
	header http.Header
	once   sync.Once
	begun  chan struct{} // closed when code and err are set
	code   int
	err    error
}

func (w *pipeWriter) begin(code int, err error) {
	w.once.Do(func() {
		w.code, w.err = code, err
		close(w.begun)
	})
}

func (w *pipeWriter) Header() http.Header  { return w.header }
func (w *pipeWriter) WriteHeader(code int) { w.begin(code, nil) }
func (w *pipeWriter) Flush()               { w.begin(http.StatusOK, nil) }

func (w *pipeWriter) Write(data []byte) (int, error) {
	w.Flush()
	if len(data) == 0 {
		return 0, nil
	}
	return w.pipe.Write(data)
}
