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

// member is a registered extension with its connection and its health. A changed registration is a new member.
type member struct {
	Extension
	host   *Host
	stop   context.CancelFunc
	checks chan chan struct{} // requests for a check, each closed after it
	gone   chan struct{}      // closed when watch has returned

	detached      []*wire.Place // for the next report; guarded by the host
	ownNamesFirst atomic.Bool   // see callPrepare

	mu       sync.Mutex
	health   Health
	session  *session    // nil while the extension is down
	socket   fs.FileInfo // at the last check
	timeouts int         // in a row
	paused   time.Time   // the circuit breaker is open until then
}

// session is one connection, so both phases of a load reach the same process.
type session struct {
	conn   *grpc.ClientConn
	socket net.Conn
	uid    int

	reported *wire.Report // the last one; only the checks use it
}

var errUnchecked = fmt.Errorf("%w: it has not answered yet", ErrUnavailable)

// watch checks the extension until ctx ends.
func (m *member) watch(ctx context.Context) {
	defer close(m.gone)
	defer func() { m.session.close() }()
	for done := make(chan struct{}); ctx.Err() == nil; {
		m.check(ctx)
		close(done)
		select {
		case <-ctx.Done():
		case done = <-m.checks:
		case <-time.After(m.host.opts.Interval):
			done = make(chan struct{})
		}
	}
}

func (m *member) check(ctx context.Context) {
	socket, _ := os.Stat(m.Socket)
	old := m.session
	s, err := old, m.Validate()
	if err == nil && (old == nil || !sameSocket(socket, m.socket)) {
		s, socket, err = m.connectToCurrent(ctx, socket)
	}
	var response wire.CheckResponse
	if err == nil {
		err = m.sendReport(ctx, s, &response)
	}
	if err != nil {
		s.close()
		s = nil
	}
	m.mu.Lock()
	if !sameSocket(socket, m.socket) {
		m.paused = time.Time{}
	}
	changed := s != old || errors.Is(m.health.Err, errUnchecked)
	m.session, m.socket, m.health.Err, m.health.Serving = s, socket, err, fmt.Sprintf("%.*s", maxName, response.Version)
	m.mu.Unlock()
	if changed {
		old.close()
		m.announce(ctx, err)
	}
}

// sendReport is the call of a health check.
func (m *member) sendReport(ctx context.Context, s *session, response *wire.CheckResponse) error {
	report := m.report(s)
	err := m.invoke(ctx, s, wire.Check, &wire.CheckRequest{Report: report}, response)
	if !errors.Is(err, ErrUnavailable) {
		return nil // any reply shows that the process works, and Cilium's plugins do not have the method
	}
	m.host.mu.Lock()
	defer m.host.mu.Unlock()
	m.noteGone(report.GetGone()...)
	return err
}

func (m *member) announce(ctx context.Context, err error) {
	switch {
	case ctx.Err() != nil:
	case err != nil:
		m.host.emit(Event{Reason: Down, Extension: m.Name, Err: err})
	default:
		m.host.emit(Event{Reason: Up, Extension: m.Name})
	}
	m.host.wake()
}

// connectToCurrent connects again if the socket is replaced meanwhile, so that a restart is not seen twice.
func (m *member) connectToCurrent(ctx context.Context, socket fs.FileInfo) (*session, fs.FileInfo, error) {
	s, err := m.connect(ctx)
	if now, _ := os.Stat(m.Socket); !sameSocket(now, socket) {
		s.close()
		socket = now
		s, err = m.connect(ctx)
	}
	return s, socket, err
}

func (m *member) connect(ctx context.Context) (*session, error) {
	s := &session{}
	err := withShortPath(m.Socket, func(path string) (err error) {
		s.socket, err = new(net.Dialer).DialContext(ctx, "unix", path)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrUnavailable, err)
	}
	var dialed atomic.Bool
	dial := func(context.Context, string) (net.Conn, error) {
		if dialed.Swap(true) {
			return nil, errors.New("the connection has ended")
		}
		return s.socket, nil
	}
	if s.uid, err = checkPeer(s.socket.(*net.UnixConn), m.UID); err == nil {
		s.conn, err = grpc.NewClient("passthrough:///localhost",
			grpc.WithContextDialer(dial), grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithMaxHeaderListSize(1<<16), grpc.WithIdleTimeout(0),
			grpc.WithDefaultCallOptions(grpc.ForceCodec(wire.Codec{}), grpc.MaxCallRecvMsgSize(m.host.opts.Limits.AnswerBytes)))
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

// current returns the session, or the reason not to call the extension.
func (m *member) current() (*session, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.session != nil && time.Now().Before(m.paused) {
		return nil, fmt.Errorf("%w: calls are paused after a timeout", ErrUnavailable)
	}
	return m.session, m.health.Err
}

// latest is current, but waits for a check if the socket is new.
func (m *member) latest(ctx context.Context) (*session, error) {
	ctx, cancel := context.WithTimeout(ctx, m.Timeout)
	defer cancel()
	socket, _ := os.Stat(m.Socket)
	m.mu.Lock()
	checked := sameSocket(socket, m.socket) && !errors.Is(m.health.Err, errUnchecked)
	m.mu.Unlock()
	for checks, done := m.checks, make(chan struct{}); !checked; {
		checked = true
		select {
		case checks <- done:
			checks, checked = nil, false
		case <-done:
		case <-m.gone:
		case <-ctx.Done():
		}
	}
	return m.current()
}

var errTimeout = fmt.Errorf("%w: timeout", ErrUnavailable)

func (m *member) invoke(ctx context.Context, s *session, method string, request, response any) error {
	deadline := time.Now().Add(m.Timeout)
	ctx, cancel := context.WithDeadline(metadata.NewOutgoingContext(ctx,
		metadata.Pairs(wire.VersionKey, m.host.opts.Version)), deadline)
	defer cancel()
	var trailer metadata.MD
	reply := status.Convert(s.conn.Invoke(ctx, method, request, response, grpc.Trailer(&trailer)))
	switch {
	case reply.Code() == codes.OK:
		return nil
	case !time.Now().Before(deadline):
		return fmt.Errorf("%w after %v", errTimeout, m.Timeout)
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

// call makes and counts the call of a phase.
func (m *member) call(ctx context.Context, s *session, method string, request, response any) error {
	start := time.Now()
	err := m.invoke(ctx, s, method, request, response)
	m.mu.Lock()
	defer m.mu.Unlock()
	phase, calls := "prepare", &m.health.Prepare
	if method == wire.Instrument {
		phase, calls = "instrument", &m.health.Instrument
	}
	calls.Last = time.Since(start)
	calls.Count, calls.Total = calls.Count+1, calls.Total+calls.Last
	if err != nil {
		calls.Failures++
		return fmt.Errorf("%s: %w", phase, err)
	}
	return nil
}

// record notes the result of a load. Only timeouts open the circuit breaker: other failures do not delay the host,
// and may concern a single pod.
func (m *member) record(s *session, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.health.LastError = cmp.Or(err, m.health.LastError)
	switch now := time.Now(); {
	case err == nil:
		m.timeouts = 0
	case errors.Is(err, errTimeout) && s == m.session && now.After(m.paused):
		m.timeouts++
		m.paused = now.Add(backoff(m.host.opts.Pause, m.timeouts))
	}
}

func (m *member) status() Health {
	_, err := m.current()
	m.mu.Lock()
	defer m.mu.Unlock()
	health := m.health
	health.Extension, health.Err = m.Extension, err
	return health
}
