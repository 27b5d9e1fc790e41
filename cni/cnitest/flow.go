package cnitest

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"sync"
	"time"
)

const (
	// messageSize is the size of one message in bytes; it starts with its number.
	messageSize = 64
	// drainTimeout is how long [Flow.Run] waits for the last answers.
	drainTimeout = 5 * time.Second
	// connectTimeout is the time limit for opening a stream. The kernel retransmits a lost
	// SYN after one second, and again after two more.
	connectTimeout = 30 * time.Second
)

// Flow sends numbered messages from one namespace to an echo server in another at a
// steady rate and counts the answers. Open a Flow with [OpenUDP] or [OpenTCP], and call
// Run once; Report may be called from any goroutine. Flow shows whether traffic survives
// an event: start it before the event, end it afterwards.
type Flow struct {
	interval time.Duration
	conn     net.Conn // the client's
	serve    func()   // echoes until the server's socket is closed
	close    func()

	mu      sync.Mutex
	report  FlowReport
	waiting map[uint64]bool // messages without an answer
	last    time.Time       // of the last answer
}

// FlowReport counts a flow's messages.
type FlowReport struct {
	Sent   int
	Back   int           // answered, each counted once
	MaxGap time.Duration // the longest time between two answers
	Err    error         // the error that ended a TCP stream early (a reset); nil for UDP
}

// Lost returns the number of messages without an answer so far.
func (r FlowReport) Lost() int { return r.Sent - r.Back }

// String returns the report on one line.
func (r FlowReport) String() string {
	text := fmt.Sprintf("%d sent, %d lost, longest gap %s", r.Sent, r.Lost(), r.MaxGap.Round(time.Millisecond))
	if r.Err != nil {
		text += ": " + r.Err.Error()
	}
	return text
}

// Run sends one message per interval until ctx ends, waits up to five seconds for missing
// answers, closes the flow and returns the final report. A broken TCP stream ends Run
// early. All goroutines of Run have ended when it returns.
func (f *Flow) Run(ctx context.Context) FlowReport {
	var workers sync.WaitGroup
	workers.Go(f.serve)
	broken := make(chan struct{})
	workers.Go(func() {
		defer close(broken)
		f.receive()
	})

	f.send(ctx, broken)
	f.await(broken)

	f.close()
	workers.Wait()
	return f.Report()
}

// Report returns the current numbers.
func (f *Flow) Report() FlowReport {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.report
}

// Close closes a flow whose Run was never called.
func (f *Flow) Close() { f.close() }

// send writes a numbered message at each interval, until ctx ends, broken is closed or a write fails.
func (f *Flow) send(ctx context.Context, broken <-chan struct{}) {
	tick := time.NewTicker(f.interval)
	defer tick.Stop()

	for number := uint64(0); ; number++ {
		f.mu.Lock()
		f.report.Sent++
		f.waiting[number] = true
		f.mu.Unlock()

		if err := f.write(number); err != nil {
			f.fail(err)
			return
		}

		select {
		case <-ctx.Done():
			return
		case <-broken:
			return
		case <-tick.C:
		}
	}
}

// write sends one message. A UDP message that the kernel refuses only counts as lost; a
// stream that does not accept a message within drainTimeout is broken.
func (f *Flow) write(number uint64) error {
	message := make([]byte, messageSize)
	binary.BigEndian.PutUint64(message, number)
	if err := f.conn.SetWriteDeadline(time.Now().Add(drainTimeout)); err != nil {
		return err
	}

	_, err := f.conn.Write(message)
	if f.datagram() {
		return nil
	}
	return err
}

// receive counts answers until the connection is closed or breaks. An ICMP error on UDP
// means that one message was lost; later messages may arrive.
func (f *Flow) receive() {
	message := make([]byte, messageSize)
	for {
		_, err := io.ReadFull(f.conn, message)
		switch {
		case err == nil:
			f.count(binary.BigEndian.Uint64(message))
		case errors.Is(err, net.ErrClosed):
			return
		case !f.datagram():
			f.fail(err)
			return
		}
	}
}

func (f *Flow) count(number uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()

	now := time.Now()
	if !f.last.IsZero() {
		f.report.MaxGap = max(f.report.MaxGap, now.Sub(f.last))
	}
	f.last = now

	if f.waiting[number] {
		delete(f.waiting, number)
		f.report.Back++
	}
}

func (f *Flow) fail(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.report.Err == nil {
		f.report.Err = err
	}
}

// await waits until every message is answered or counts as lost.
func (f *Flow) await(broken <-chan struct{}) {
	limit := time.NewTimer(drainTimeout)
	defer limit.Stop()
	tick := time.NewTicker(f.interval)
	defer tick.Stop()

	for f.Report().Lost() > 0 {
		select {
		case <-limit.C:
			return
		case <-broken:
			return
		case <-tick.C:
		}
	}
}

func (f *Flow) datagram() bool {
	_, ok := f.conn.(*net.UDPConn)
	return ok
}

// OpenUDP prepares a UDP echo between two namespaces: the server listens at one of its
// addresses, the client sends one datagram per interval. The caller must call Run or
// Close.
func OpenUDP(ctx context.Context, client, server *Namespace, at netip.Addr, interval time.Duration) (*Flow, error) {
	var listener net.PacketConn
	err := server.Do(func() (err error) {
		listener, err = (&net.ListenConfig{}).ListenPacket(ctx, "udp", netip.AddrPortFrom(at, 0).String())
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("open UDP echo server in %s: %w", server.name, err)
	}

	conn, err := client.dial(ctx, "udp", listener.LocalAddr())
	if err != nil {
		_ = listener.Close()
		return nil, err
	}

	closeBoth := func() { _, _ = conn.Close(), listener.Close() }
	return newFlow(conn, interval, func() { echoDatagrams(listener) }, closeBoth), nil
}

// OpenTCP opens a TCP stream between two namespaces: the server listens at one of its
// addresses and echoes, the client writes one message per interval. The caller must call
// Run or Close.
func OpenTCP(ctx context.Context, client, server *Namespace, at netip.Addr, interval time.Duration) (*Flow, error) {
	config := net.ListenConfig{KeepAlive: -1}
	config.SetMultipathTCP(false)
	var listener net.Listener
	err := server.Do(func() (err error) {
		listener, err = config.Listen(ctx, "tcp", netip.AddrPortFrom(at, 0).String())
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("open TCP echo server in %s: %w", server.name, err)
	}
	defer func() { _ = listener.Close() }()

	conn, err := client.dial(ctx, "tcp", listener.Addr())
	if err != nil {
		return nil, err
	}
	accepted, err := listener.Accept() // the connection is already in the accept queue
	if err != nil {
		_ = conn.Close()
		return nil, fmt.Errorf("accept TCP stream in %s: %w", server.name, err)
	}

	closeBoth := func() { _, _ = conn.Close(), accepted.Close() }
	return newFlow(conn, interval, func() { _, _ = io.Copy(accepted, accepted) }, closeBoth), nil
}

func newFlow(conn net.Conn, interval time.Duration, serve, closeBoth func()) *Flow {
	return &Flow{interval: interval, conn: conn, serve: serve, close: closeBoth, waiting: map[uint64]bool{}}
}

func (n *Namespace) dial(ctx context.Context, network string, to net.Addr) (net.Conn, error) {
	dialer := net.Dialer{Timeout: connectTimeout, KeepAlive: -1}
	var conn net.Conn
	err := n.Do(func() (err error) {
		conn, err = dialer.DialContext(ctx, network, to.String())
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("connect from %s: %w", n.name, err)
	}
	return conn, nil
}

func echoDatagrams(socket net.PacketConn) {
	buf := make([]byte, messageSize)
	for {
		size, from, err := socket.ReadFrom(buf)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err == nil {
			_, _ = socket.WriteTo(buf[:size], from)
		}
	}
}
