// Package web serves the agent's pages over TCP and a Unix socket.
package web

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime/pprof"
	"strconv"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/reconcile"
)

const listenAgain = time.Second

// Verdict returns a page that answers "ok", or the error of a check with the status 503.
func Verdict(check func() error) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		if err := check(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintln(w, "ok")
	}
}

// Serve serves until ctx ends. The network matters more than its monitoring, so a busy
// address is only logged, and tried again.
func Serve(ctx context.Context, log *slog.Logger, flagName string, handler http.Handler,
	listen func() (net.Listener, error),
) {
	server := &http.Server{
		Handler: handler, ReadTimeout: 10 * time.Second, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: 16 << 10,
		ErrorLog: slog.NewLogLogger(log.Handler(), slog.LevelWarn),
	}
	context.AfterFunc(ctx, func() { _ = server.Close() })

	for logged := ""; ; {
		listener, err := listen()
		if err == nil {
			log.Info("listening", flagName, listener.Addr().String())
			err = server.Serve(listener)
		}

		if ctx.Err() == nil && err.Error() != logged {
			logged = err.Error()
			log.Warn("cannot listen; free the address, or set another one", "flag", "-"+flagName, "error", err)
		}
		if !wait.Sleep(ctx, listenAgain) {
			return
		}
	}
}

// ListenPrivately listens on a Unix socket that only its owner can connect to.
func ListenPrivately(path string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, err
	}
	if err := RemoveDeadSocket(path); err != nil {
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

// RemoveDeadSocket removes the socket of a killed agent. Other files and sockets in use stay.
func RemoveDeadSocket(path string) error {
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

// UnixTransport returns a transport that sends all requests to a socket.
func UnixTransport(path string) *http.Transport {
	return &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", path)
	}}
}

// Profiles returns the pages of pprof. Package net/http/pprof would add them to http.DefaultServeMux of every program
// that imports the agent.
func Profiles() map[string]http.Handler {
	return map[string]http.Handler{
		"GET /debug/pprof/profile":   http.HandlerFunc(serveCPUProfile),
		"GET /debug/pprof/{name...}": http.HandlerFunc(serveProfile),
	}
}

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
	wait.Sleep(r.Context(), length)
}

// BusyPort returns the warning for an -http address at which another program listens.
func BusyPort(address string) reconcile.Finding {
	return reconcile.Finding{
		Code: codes.HTTPPortBusy, Subject: address,
		Message: "-http=" + address + ": another program is using the port, " +
			"so it receives this agent's probes and scrapes",
		Fix: "use another port in the flag and in the probes",
	}
}
