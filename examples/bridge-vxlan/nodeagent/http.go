package nodeagent

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"runtime/pprof"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/reconcile"
)

const (
	defaultHTTP = "127.0.0.1:9655"

	listenAgain  = time.Second
	longestRound = 5 * time.Minute
)

func (o *options) httpFlags(f *flag.FlagSet) {
	f.StringVar(&o.httpAddress, "http", defaultHTTP, "`address` and port for /healthz, /readyz and /metrics, without authentication; empty: none")
	o.socketFlag(f)
}

func (o *options) socketFlag(f *flag.FlagSet) {
	f.StringVar(&o.controlSocket, "socket", "", "`path` of the agent's Unix socket for the commands status, plan, check and gc, and for pprof; empty: none (default: the -status-file with .sock appended)")
}

// controlPath returns the path of the socket for operators, or "".
func (o options) controlPath() string {
	if o.given["socket"] || o.status == "" {
		return o.controlSocket
	}
	return o.status + ".sock"
}

func (o options) validateHTTP() error {
	host, port, err := net.SplitHostPort(o.httpAddress)
	if err == nil && host != "" && host != "localhost" {
		_, err = netip.ParseAddr(host)
	}
	if _, badPort := strconv.ParseUint(port, 10, 16); o.httpAddress != "" && (err != nil || badPort != nil) {
		return &cni.FieldError{Key: "-http", Value: o.httpAddress, Reason: "is not an IP address with a port",
			Fix: "use one such as " + defaultHTTP + ", or :9655 for all addresses"}
	}
	if o.controlSocket == "" {
		return nil
	}
	return absolute("-socket", o.controlSocket)
}

// publicRoutes returns the pages that any process of the node may read.
func (a *agent) publicRoutes() *http.ServeMux {
	mux := http.NewServeMux()
	mux.Handle("GET /healthz", verdict(func() error { return health(a.engine.Status()) }))
	mux.Handle("GET /readyz", verdict(a.readiness))
	mux.Handle("GET /metrics", a.metrics.handler)
	return mux
}

func verdict(check func() error) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		if err := check(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintln(w, "ok")
	}
}

// health fails only if a restart would help, so not for an outage of the source or a failing key.
func health(s reconcile.Status) error {
	if busy := s.Time.Sub(s.BusySince); !s.BusySince.IsZero() && busy > longestRound {
		return fmt.Errorf("a round has been running for %v; save /debug/pprof/goroutine for a bug report, and restart the agent", busy.Round(time.Second))
	}
	return nil
}

// readiness does not take a lock of the agent, so that it answers while a round hangs.
func (a *agent) readiness() error {
	switch r := a.lastReport(); {
	case !r.Ready:
		return errors.New(r.Reason)
	case r.inherited: // a roll-out must not continue because of the previous agent's work
		return errors.New(strings.Join(append([]string{"pods can still be attached, but this agent has not reconciled the node yet"}, r.Source...), "; "))
	}
	return health(a.engine.Status())
}

func (a *agent) serveHTTP(ctx context.Context) error {
	if address := a.opts.httpAddress; address != "" {
		a.keepServing(ctx, "http", a.publicRoutes(), func() (net.Listener, error) {
			listener, err := net.Listen("tcp", address)
			a.portBusy.Store(errors.Is(err, syscall.EADDRINUSE))
			return listener, err
		})
	}
	return nil
}

func (o options) busyPort() string {
	return "-http=" + o.httpAddress + ": another program has the port, and gets the probes and scrapes of this agent; use another port in the flag and in the probes"
}

func (a *agent) serveControl(ctx context.Context) error {
	if path := a.opts.controlPath(); path != "" {
		mux := a.publicRoutes()
		mux.HandleFunc("GET /status", a.serveOverview)
		mux.HandleFunc("GET /debug/pprof/profile", serveCPUProfile)
		mux.HandleFunc("GET /debug/pprof/{name...}", serveProfile)
		a.keepServing(ctx, "socket", mux, func() (net.Listener, error) { return listenPrivately(path) })
	}
	return nil
}

// keepServing serves until ctx ends. The network matters more than its monitoring, so a busy
// address is only logged, and tried again.
func (a *agent) keepServing(ctx context.Context, flagName string, handler http.Handler, listen func() (net.Listener, error)) {
	server := &http.Server{
		Handler: handler, ReadTimeout: 10 * time.Second, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: 16 << 10,
		ErrorLog: slog.NewLogLogger(a.log.Handler(), slog.LevelWarn),
	}
	context.AfterFunc(ctx, func() { _ = server.Close() })
	for logged := ""; ; {
		listener, err := listen()
		if err == nil {
			a.log.Info("listening", flagName, listener.Addr().String())
			err = server.Serve(listener)
		}
		if ctx.Err() == nil && err.Error() != logged {
			logged = err.Error()
			a.log.Warn("cannot listen; free the address, or set another one", "flag", "-"+flagName, "error", err)
		}
		if !pause(ctx, listenAgain) {
			return
		}
	}
}

// pause waits, and returns false if ctx ends first.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}

func listenPrivately(path string) (net.Listener, error) {
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), removeDeadSocket(path)); err != nil {
		return nil, err
	}
	listener, err := net.Listen("unix", path)
	if err != nil {
		return nil, err
	}
	if err := os.Chmod(path, 0o600); err != nil {
		return nil, errors.Join(err, listener.Close())
	}
	return listener, nil
}

// removeDeadSocket removes the socket of a killed agent. Other files and sockets in use stay.
func removeDeadSocket(path string) error {
	if info, err := os.Lstat(path); err != nil || info.Mode().Type() != fs.ModeSocket {
		return nil
	}
	conn, err := net.Dial("unix", path)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return os.Remove(path)
	}
	if err != nil {
		return err
	}
	return conn.Close()
}

// serveProfile replaces net/http/pprof, which would add its pages to http.DefaultServeMux of every
// program that imports this package.
func serveProfile(w http.ResponseWriter, r *http.Request) {
	profile := pprof.Lookup(r.PathValue("name"))
	if profile == nil {
		http.Error(w, "use /debug/pprof/profile?seconds=30, heap, allocs or goroutine?debug=2", http.StatusNotFound)
		return
	}
	debug, _ := strconv.Atoi(r.FormValue("debug"))
	_ = profile.WriteTo(w, debug) // fails only if the client is gone
}

func serveCPUProfile(w http.ResponseWriter, r *http.Request) {
	length, err := time.ParseDuration(r.FormValue("seconds") + "s")
	if err != nil {
		length = 30 * time.Second
	}
	if err := pprof.StartCPUProfile(w); err != nil {
		http.Error(w, err.Error(), http.StatusConflict)
		return
	}
	defer pprof.StopCPUProfile()
	pause(r.Context(), length)
}

// unixTransport returns a transport that sends all requests to a socket.
func unixTransport(path string) *http.Transport {
	return &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", path)
	}}
}
