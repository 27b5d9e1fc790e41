package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote/internal/wire"
	"github.com/cnikit/cnikit/internal/flock"
	"github.com/cnikit/cnikit/internal/wait"
)

// Server describes the services of an agent; a nil service is not offered. Its handlers and functions
// must be safe for concurrent use.
type Server struct {
	// Socket is an absolute path. Its directory is created, or must have mode 0700 and belong to the user.
	// The queue of DELs is in the same directory, which should therefore survive a reboot.
	Socket string

	// Plugin serves remote.Client.Handler. The agent must see the namespaces of containers at the paths
	// that the runtime uses.
	Plugin cni.Handler

	// IPAM serves remote.Client.IPAM; New in package ipam/plugin turns an ipam.Allocator into a plugin. The
	// agent need not see the containers' network namespaces: the handler gets the agent's own instead, and
	// must allow that (cni.Plugin.AllowHostNetNS).
	IPAM cni.Handler

	// Notices serves remote.Client.Notices.
	Notices *Notices

	// Answers serve remote.Query.Ask. Each query has one answer.
	Answers []Answer

	// Gone reports whether an attachment has certainly ended, although no DEL has arrived. The server asks it for each
	// record of Notices at every Resync, and treats true like a DEL. Nil: records stay until a DEL, GC or restart.
	Gone   func(Attachment) bool
	Resync time.Duration // default 1 min; negative: never

	// MTU returns the MTU of new attachments in bytes, for remote.Client.WithMTU; 0: the plugin's default.
	MTU func() int

	// Ready returns an error while containers cannot be attached; nil: always ready. ADD then waits and
	// fails with code 11. CHECK and STATUS fail with code 50, or 51 if the error has that code.
	Ready func(context.Context) error

	// Start runs after the previous agent has exited and before any request, including queued ones. Use it
	// to restore state, for example with [Notices.Restore]. If it fails, so does Run.
	Start func(context.Context) error

	Path []string // replaces CNI_PATH, for an agent that sees the plugins at other paths
	Env  []string // extra environment variables for executed delegates, as "KEY=value"

	Timeout    time.Duration // limits the deadline of each request; default 2 min
	ReplayTime time.Duration // at startup, the longest that ADDs wait for queued DELs; default 5 s
	Grace      time.Duration // at shutdown, the wait for running requests, and again for their undo steps; default 2 s

	Log *slog.Logger // also passed to the handlers; nil discards
}

// Serve runs a [Server] with h as its Plugin, without a log.
func Serve(ctx context.Context, socket string, h cni.Handler) error {
	return Server{Socket: socket, Plugin: h}.Run(ctx)
}

// Run serves until ctx is canceled, and then returns nil. If another agent holds the socket, Run waits for it
// to exit. Run fails if the socket is removed, because plugins can no longer reach the agent. It also fails if
// handlers ignore cancellation; the socket stays reserved until they return.
func (s Server) Run(ctx context.Context) error {
	s.Timeout = cmp.Or(s.Timeout, 2*time.Minute)
	s.ReplayTime = cmp.Or(s.ReplayTime, 5*time.Second)
	s.Grace = cmp.Or(s.Grace, 2*time.Second)
	s.Log = cmp.Or(s.Log, slog.New(slog.DiscardHandler))

	if err := s.run(ctx); err != nil && !errors.Is(err, ctx.Err()) {
		return fmt.Errorf("serve plugins at %q: %w", s.Socket, err)
	}
	return nil
}

func (s Server) run(ctx context.Context) error {
	if err := s.validate(); err != nil {
		return err
	}

	lock, err := s.lock(ctx)
	if err != nil {
		return err
	}

	listener, err := s.listen(ctx)
	if err != nil {
		flock.Unlock(lock)
		return err
	}

	a := &agent{Server: s, queue: wire.Queue{Socket: s.Socket}, retries: map[wire.Key]*retry{}}
	work, cancel := context.WithCancel(context.WithoutCancel(ctx)) // outlives ctx, to give handlers their grace period
	defer cancel()

	err = a.serve(ctx, work, listener)
	if ctx.Err() != nil {
		err = nil
	}
	return errors.Join(err, a.stopHandlers(cancel, lock))
}

func (s Server) validate() error {
	switch {
	case !filepath.IsAbs(s.Socket):
		return errors.New("the path is not absolute")
	case s.Plugin == nil && s.IPAM == nil && s.Notices == nil && s.MTU == nil && len(s.Answers) == 0:
		return errors.New("the server does not have a service; set Plugin, IPAM, Notices, Answers or MTU")
	case s.Notices != nil && s.Notices.Dir == "":
		return errors.New("Notices.Dir is empty; set it to a directory for the records")
	case min(s.Timeout, s.ReplayTime, s.Grace) < 0:
		return fmt.Errorf("one of Timeout=%v, ReplayTime=%v and Grace=%v is negative; use 0 for the default",
			s.Timeout, s.ReplayTime, s.Grace)
	}
	return validateAnswers(s.Answers)
}

// lock reserves the socket. During an upgrade the new agent may start before the old one has exited.
func (s Server) lock(ctx context.Context) (*os.File, error) {
	if err := wire.MakeDir(s.Socket); err != nil {
		return nil, err
	}

	open := func() (*os.File, error) { return os.OpenFile(s.Socket+".lock", os.O_RDONLY|os.O_CREATE, 0o600) }
	lock, err := flock.TryLock(open)
	if !errors.Is(err, flock.ErrHeld) {
		return lock, err
	}

	s.Log.Warn("another agent holds the socket; waiting for it to exit", "socket", s.Socket)
	return flock.Lock(ctx, 50*time.Millisecond, open)
}

func (s Server) listen(ctx context.Context) (net.Listener, error) {
	if wire.Volatile(filepath.Dir(s.Socket)) {
		s.Log.Warn("the socket is on a tmpfs, so a reboot loses the queued DELs", "socket", s.Socket)
	}

	if s.Start != nil {
		if err := s.Start(ctx); err != nil {
			return nil, err
		}
	}
	return wire.Listen(s.Socket)
}

// agent is the state of a running [Server].
type agent struct {
	Server
	queue    wire.Queue
	locks    keyLocks
	replayed <-chan struct{} // closed when ADDs may run
	running  sync.WaitGroup  // connections, replays and pruning

	mu      sync.Mutex
	retries map[wire.Key]*retry
}

// serve accepts requests and replays the queue until ctx ends. Handlers get the context work.
func (a *agent) serve(ctx, work context.Context, listener net.Listener) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)

	first, replayed := context.WithTimeout(work, a.ReplayTime)
	defer replayed()
	a.replayed = first.Done()

	var parts sync.WaitGroup
	parts.Go(func() { stop(a.httpServer(work).Serve(listener)) })
	parts.Go(func() { a.replay(ctx, work, replayed) })
	parts.Go(func() { stop(a.watchSocket(ctx)) })
	a.running.Go(func() { a.pruneRecords(ctx, work) })

	<-ctx.Done()
	_ = listener.Close() // ends Serve
	parts.Wait()
	return context.Cause(ctx)
}

func (a *agent) watchSocket(ctx context.Context) error {
	for wait.Tick(ctx, interval) {
		if _, err := os.Lstat(a.Socket); errors.Is(err, fs.ErrNotExist) {
			return errors.New("the socket was removed; restart the agent")
		}
	}
	return nil
}

// connKey is the key of a request's connection in its context.
type connKey struct{}

// httpServer returns a server that takes one request per connection and closes when work ends. It counts connections
// in a.running, so that stopHandlers can wait for them.
func (a *agent) httpServer(work context.Context) *http.Server {
	s := &http.Server{
		Handler: a, ReadTimeout: a.Timeout, ErrorLog: slog.NewLogLogger(a.Log.Handler(), slog.LevelWarn),
		BaseContext: func(net.Listener) context.Context { return work },
		ConnContext: func(ctx context.Context, conn net.Conn) context.Context {
			return context.WithValue(ctx, connKey{}, conn)
		},
		ConnState: func(_ net.Conn, state http.ConnState) {
			switch state {
			case http.StateNew:
				a.running.Add(1)
			case http.StateClosed:
				a.running.Done()
			}
		},
	}

	s.SetKeepAlivesEnabled(false)
	context.AfterFunc(work, func() { _ = s.Close() }) // plugins fail with code 11, or queue their DEL
	return s
}

// stopHandlers waits for the running handlers, cancels them, and waits again. The socket's lock is released
// only when the last handler has returned.
func (a *agent) stopHandlers(cancel func(), lock *os.File) error {
	done := make(chan struct{})
	go func() {
		a.running.Wait()
		flock.Unlock(lock)
		close(done)
	}()

	for range 2 {
		select {
		case <-done:
			return nil
		case <-time.After(a.Grace):
			cancel()
		}
	}
	return fmt.Errorf("handlers are still running %v after their contexts were canceled", a.Grace)
}
