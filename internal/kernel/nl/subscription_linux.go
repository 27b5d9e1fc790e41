package nl

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
	"github.com/cnikit/cnikit/internal/wait"
)

const (
	// batch is the maximum number of datagrams that one Receive reads after the first.
	batch = 1024

	// maxQueued is the number of events that a subscription holds, about as many as fit into a socket.
	maxQueued = 20_000

	// setupTime is how long the subscribers of a View stay asleep after a link is created. A starting pod causes a dozen
	// events, and readers that woke for each would compete with its plugin for the CPU and the kernel's locks.
	setupTime = 50 * time.Millisecond
)

// Subscription receives the events of one network namespace, from a socket of its own or from a [View].
// Receive may be called by one goroutine at a time; a second call waits.
type Subscription struct {
	socket *eventSocket // nil: view delivers the events
	view   *View
	kinds  []EventKind
	writer *Bulk // whose events are dropped; may be nil
	closed atomic.Bool

	receiving sync.Mutex
	arrived   chan struct{}

	mu        sync.Mutex
	queue     []Event
	heldUntil time.Time // see setupTime
}

// Subscribe starts to queue events of these kinds in the namespace, or in the calling thread's namespace
// if ns is nil. Later events are either delivered or reported as lost by an [Overflow]. The queue is large
// if the process has CAP_NET_ADMIN, else as large as the system allows.
func Subscribe(ns *netns.NS, kinds ...EventKind) (*Subscription, error) {
	return subscribe(ns, receiveBuffer, kinds)
}

func subscribe(ns *netns.NS, buffer int, kinds []EventKind) (*Subscription, error) {
	socket, err := openEventSocket(ns, buffer, kinds)
	if err != nil {
		return nil, err
	}
	return &Subscription{socket: socket, kinds: kinds}, nil
}

// Close ends the subscription; a waiting Receive returns an error that matches [os.ErrClosed].
func (s *Subscription) Close() error {
	if !s.closed.Swap(true) && s.writer != nil {
		s.writer.echoes.reset(-1)
	}

	if s.socket != nil {
		return s.socket.file.Close()
	}
	s.view.unsubscribe(s)
	wait.Notify(s.arrived)
	return nil
}

// add queues an event, unless it is of another kind or the echo of a write by s.writer.
func (s *Subscription) add(e Event, m nlmsg.Message) {
	switch {
	case e.Kind == Overflow && s.writer != nil:
		s.writer.echoes.reset(0)
	case e.Kind == Overflow:
	case !slices.Contains(s.kinds, e.Kind), s.writer != nil && s.writer.caused(m):
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	if len(s.queue) == maxQueued {
		s.queue = []Event{{Kind: Overflow}}
	}
	s.queue = append(s.queue, e)

	switch {
	case time.Now().Before(s.heldUntil):
	case s.view != nil && announcesLink(m):
		s.heldUntil = time.Now().Add(setupTime)
		time.AfterFunc(setupTime, func() { wait.Notify(s.arrived) }) //nolint:forbidigo // it only signals, once
	default:
		wait.Notify(s.arrived)
	}
}

// take empties the queue.
func (s *Subscription) take() []Event {
	s.mu.Lock()
	defer s.mu.Unlock()
	events := s.queue
	s.queue = nil
	return events
}

// Receive waits for events and returns all queued events, up to a limit, in order. If ctx ends first, it
// returns the error of ctx; events stay queued. Lost events are reported as one Overflow.
func (s *Subscription) Receive(ctx context.Context) ([]Event, error) {
	s.receiving.Lock()
	defer s.receiving.Unlock()

	if err := ctx.Err(); err != nil {
		return nil, err
	}

	receive := s.fromSocket
	if s.socket == nil {
		receive = s.fromView
	}
	events, err := receive(ctx)
	switch {
	case err == nil:
		return events, nil
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case s.closed.Load(): // package os has an unexported error for a file that is closed during the call
		err = os.ErrClosed
	}
	return nil, fmt.Errorf("receive network events: %w", err)
}

func (s *Subscription) fromView(ctx context.Context) ([]Event, error) {
	for !s.closed.Load() {
		if events := s.take(); len(events) > 0 {
			return events, nil
		}
		select {
		case <-s.arrived:
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-s.view.ended:
			return nil, s.view.failure
		}
	}
	return nil, os.ErrClosed
}

// fromSocket waits for the first wanted event, then drains the socket.
func (s *Subscription) fromSocket(ctx context.Context) (events []Event, err error) {
	if err := s.socket.file.SetReadDeadline(time.Time{}); err != nil {
		return nil, err
	}

	// Cancellation interrupts the read with a deadline. Wait for the callback, or it could interrupt the next call.
	expired := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		_ = s.socket.file.SetReadDeadline(time.Unix(1, 0))
		close(expired)
	})
	defer func() {
		if !stop() {
			<-expired
		}
	}()

	var failure error
	err = s.socket.raw.Read(func(fd uintptr) bool {
		// The poller does not report datagrams that are already queued.
		for i := 0; failure == nil && (i < batch || len(events) == 0); i++ {
			failure = s.socket.next(int(fd), s.add)
			events = append(events, s.take()...)
		}
		if errors.Is(failure, unix.EAGAIN) {
			failure = nil
		}
		return failure != nil || len(events) > 0
	})
	return events, errors.Join(err, failure)
}
