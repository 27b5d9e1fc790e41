package extension

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/cnikit/cnikit/datapath/extension/internal/wire"
	"github.com/cnikit/cnikit/internal/advice"
)

// client is a registered extension with its connection and its health. A changed registration is a new client.
type client struct {
	Extension
	host   *Host
	stop   context.CancelFunc
	checks chan chan struct{} // requests for a check, each closed after it
	gone   chan struct{}      // closed when watch has returned

	detached      []*wire.Place // for the next report; guarded by the host
	ownNamesFirst atomic.Bool   // see callPrepare

	mu          sync.Mutex
	health      Health
	session     *session    // nil while the extension is down
	socket      fs.FileInfo // at the last check
	timeouts    int         // in a row
	pausedUntil time.Time   // the circuit breaker is open until then
}

// session is one connection, so both phases of a load reach the same process.
type session struct {
	conn   *grpc.ClientConn
	socket net.Conn
	uid    int

	// Only health checks use these fields.
	reported   *wire.Report  // the last one sent
	reportedAt chan struct{} // Host.changed when it was last found to be up to date
}

var errUnchecked = fmt.Errorf("%w: it has not answered yet", ErrUnavailable)

// watch checks the extension until ctx ends.
func (c *client) watch(ctx context.Context) {
	defer close(c.gone)
	defer func() { c.session.close() }()

	for done := make(chan struct{}); ctx.Err() == nil; {
		c.check(ctx)
		close(done)
		select {
		case <-ctx.Done():
		case done = <-c.checks:
		case <-time.After(c.host.opts.Interval):
			done = make(chan struct{})
		}
	}
}

// check runs one health check. It connects first if there is no session, or the socket has been replaced.
func (c *client) check(ctx context.Context) {
	socket, _ := os.Stat(c.Socket)
	old := c.session
	s, err := old, c.Validate()
	if err == nil && (old == nil || !sameSocket(socket, c.socket)) {
		s, socket, err = c.connectToCurrent(ctx, socket)
	}

	var response wire.CheckResponse
	if err == nil {
		err = c.sendReport(ctx, s, &response)
	}
	if err != nil {
		s.close()
		s = nil
	}

	c.mu.Lock()
	if !sameSocket(socket, c.socket) {
		c.pausedUntil = time.Time{}
	}
	changed := s != old || errors.Is(c.health.Err, errUnchecked)
	c.session, c.socket = s, socket
	c.health.Err = err
	c.health.Serving = fmt.Sprintf("%.*s", maxName, response.Version)
	c.mu.Unlock()

	if changed {
		old.close()
		c.emitHealth(ctx, err)
	}
}

// sendReport calls Check with the extension's report. It fails only if the extension is unavailable.
func (c *client) sendReport(ctx context.Context, s *session, response *wire.CheckResponse) error {
	report := c.report(s)
	err := c.invoke(ctx, s, wire.Check, &wire.CheckRequest{Report: report}, response)
	if !errors.Is(err, ErrUnavailable) {
		return nil // any reply shows that the process works, and Cilium's plugins do not have the method
	}

	c.host.mu.Lock()
	defer c.host.mu.Unlock()
	c.noteGone(report.GetGone()...)
	return err
}

func (c *client) emitHealth(ctx context.Context, err error) {
	switch {
	case ctx.Err() != nil:
	case err != nil:
		c.host.emit(Event{Reason: Down, Extension: c.Name, Err: err})
	default:
		c.host.emit(Event{Reason: Up, Extension: c.Name})
	}
	c.host.wake()
}

// connectToCurrent connects again if the socket is replaced meanwhile, so that a restart is not seen twice.
func (c *client) connectToCurrent(ctx context.Context, socket fs.FileInfo) (*session, fs.FileInfo, error) {
	s, err := c.connect(ctx)
	if current, _ := os.Stat(c.Socket); !sameSocket(current, socket) {
		s.close()
		socket = current
		s, err = c.connect(ctx)
	}
	return s, socket, err
}

// connect opens a session with the process at the extension's socket, provided that its user is allowed.
func (c *client) connect(ctx context.Context) (*session, error) {
	s := &session{}
	err := withShortPath(c.Socket, func(path string) (err error) {
		s.socket, err = new(net.Dialer).DialContext(ctx, "unix", path)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrUnavailable, err)
	}

	// gRPC must not reconnect, because a session has to stay with one process.
	var dialed atomic.Bool
	dial := func(context.Context, string) (net.Conn, error) {
		if dialed.Swap(true) {
			return nil, errors.New("the connection was closed")
		}
		return s.socket, nil
	}

	if s.uid, err = checkPeer(s.socket.(*net.UnixConn), c.UID); err == nil {
		s.conn, err = grpc.NewClient("passthrough:///localhost",
			grpc.WithContextDialer(dial), grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithMaxHeaderListSize(1<<16), grpc.WithIdleTimeout(0),
			grpc.WithDefaultCallOptions(grpc.ForceCodec(wire.Codec{}), grpc.MaxCallRecvMsgSize(c.host.opts.Limits.AnswerBytes)))
	}
	if err != nil {
		return nil, errors.Join(err, s.socket.Close())
	}
	return s, nil
}

func (s *session) close() {
	if s != nil {
		_, _ = s.conn.Close(), s.socket.Close()
	}
}

// currentSession returns the session, or the reason not to call the extension.
func (c *client) currentSession() (*session, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.session != nil && time.Now().Before(c.pausedUntil) {
		return nil, fmt.Errorf("%w: calls are paused after a timeout", ErrUnavailable)
	}
	return c.session, c.health.Err
}

// latestSession is like currentSession, but first waits for a health check if the socket is new.
func (c *client) latestSession(ctx context.Context) (*session, error) {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()

	socket, _ := os.Stat(c.Socket)
	c.mu.Lock()
	checked := sameSocket(socket, c.socket) && !errors.Is(c.health.Err, errUnchecked)
	c.mu.Unlock()

	// The first iteration requests a check, and the second waits for it.
	for checks, done := c.checks, make(chan struct{}); !checked; {
		checked = true
		select {
		case checks <- done:
			checks, checked = nil, false
		case <-done:
		case <-c.gone:
		case <-ctx.Done():
		}
	}
	return c.currentSession()
}

var errTimeout = fmt.Errorf("%w: timeout", ErrUnavailable)

// invoke makes one gRPC call within the extension's timeout. Timeouts and lost connections match ErrUnavailable; any
// other failure is a remoteError.
func (c *client) invoke(ctx context.Context, s *session, method string, request, response any) error {
	deadline := time.Now().Add(c.Timeout)
	ctx = metadata.NewOutgoingContext(ctx, metadata.Pairs(wire.VersionKey, c.host.opts.Version))
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	var trailer metadata.MD
	reply := status.Convert(s.conn.Invoke(ctx, method, request, response, grpc.Trailer(&trailer)))
	switch {
	case reply.Code() == codes.OK:
		return nil
	case !time.Now().Before(deadline):
		return fmt.Errorf("%w after %v", errTimeout, c.Timeout)
	case reply.Code() == codes.Unavailable, reply.Code() == codes.Canceled, reply.Code() == codes.DeadlineExceeded:
		return fmt.Errorf("%w: %.1000s", ErrUnavailable, reply.Message())
	}

	failure := &remoteError{message: fmt.Sprintf("%.2000s", cmp.Or(reply.Message(), reply.Code().String()))}
	if len(trailer.Get(wire.MigrateKey)) > 0 {
		failure.cause = advice.MigrateMap
	}
	return failure
}

// remoteError is an error of an extension's process. gRPC carries only its text, so the trailer names the cause.
type remoteError struct {
	message string
	cause   error
}

func (e *remoteError) Error() string { return e.message }
func (e *remoteError) Unwrap() error { return e.cause }

// call invokes Prepare or Instrument, and updates the call statistics.
func (c *client) call(ctx context.Context, s *session, method string, request, response any) error {
	start := time.Now()
	err := c.invoke(ctx, s, method, request, response)

	c.mu.Lock()
	defer c.mu.Unlock()
	phase, calls := "prepare", &c.health.Prepare
	if method == wire.Instrument {
		phase, calls = "instrument", &c.health.Instrument
	}

	calls.Last = time.Since(start)
	calls.Count++
	calls.Total += calls.Last
	if err != nil {
		calls.Failures++
		return fmt.Errorf("%s: %w", phase, err)
	}
	return nil
}

// recordOutcome notes the result of a load. Only timeouts open the circuit breaker: other failures do not delay the
// host, and may concern a single pod.
func (c *client) recordOutcome(s *session, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.health.LastError = cmp.Or(err, c.health.LastError)
	switch now := time.Now(); {
	case err == nil:
		c.timeouts = 0
	case errors.Is(err, errTimeout) && s == c.session && now.After(c.pausedUntil):
		c.timeouts++
		c.pausedUntil = now.Add(backoff(c.host.opts.Pause, c.timeouts))
	}
}

func (c *client) status() Health {
	_, err := c.currentSession()
	c.mu.Lock()
	defer c.mu.Unlock()
	health := c.health
	health.Extension, health.Err = c.Extension, err
	return health
}
