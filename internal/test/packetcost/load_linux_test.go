package packetcost

import (
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/test/guest/wire"
)

// A load is a kind of traffic. It uses blocking system calls, because Go's poller would move work to other threads.
type load struct {
	name  string
	lead  int // operations before a batch, which fill the caches and bring the connection back into a flowtable
	batch int // operations in a round: some milliseconds
	open  func(*path) (operation, error)
}

// An operation runs in the namespace of the client.
type operation func() error

func loads() []load {
	return []load{
		{"trip", 40, 100, func(p *path) (operation, error) {
			c, err := p.establish(unix.SOCK_STREAM)
			return c.trip, err
		}},
		{"datagram", 80, 200, func(p *path) (operation, error) {
			c, err := p.establish(unix.SOCK_DGRAM)
			return c.sends(64), err
		}},
		{"stream", 12, 20, func(p *path) (operation, error) {
			c, err := p.establish(unix.SOCK_STREAM)
			for i := 0; i < settling && err == nil; i++ { // opens the windows
				err = c.sends(chunk)()
			}
			return c.sends(chunk), err
		}},
		{"connection", 2, 20, func(p *path) (operation, error) {
			listener, port, err := p.listen(unix.SOCK_STREAM)
			return func() error {
				c, err := p.dial(unix.SOCK_STREAM, listener, port)
				if err != nil {
					return err
				}
				defer c.close()
				return c.trip()
			}, err
		}},
	}
}

const (
	chunk    = 128 << 10 // bytes of an operation of the stream
	settling = 50        // operations after which a connection counts as long
)

// A path leads from a client to a server.
type path struct {
	t          testing.TB
	place, row string
	from, to   *cnitest.Namespace
	addr       netip.Addr // that the client dials
	ports      *int       // the last port in use, for all paths of the row
}

func (p *path) String() string { return p.place + "/" + p.row }

// cost returns the CPU time of one operation of a batch, in nanoseconds.
func (p *path) cost(do operation, lead, batch int) (cost float64, err error) {
	err = p.from.Do(func() error {
		if os.Getenv(wire.ReleaseVariable) != "" { // on the one CPU of a guest, switches of threads would add up to a tenth
			if err := unix.SchedSetAttr(0, &unix.SchedAttr{Policy: unix.SCHED_FIFO, Priority: 1}, 0); err != nil {
				return fmt.Errorf("raise the priority: %w", err)
			}
			defer func() { _ = unix.SchedSetAttr(0, &unix.SchedAttr{Policy: unix.SCHED_NORMAL}, 0) }()
		}
		var began, ended unix.Timespec
		for i := range lead + batch {
			if i == lead {
				_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &began) // fails only for an unknown clock
			}
			if err := do(); err != nil {
				return err
			}
		}
		_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &ended)
		cost = float64(ended.Nano()-began.Nano()) / float64(batch)
		return nil
	})
	return cost, err
}

// socket returns a socket in the namespace of the thread. Its calls fail when the patience ends.
func socket(kind int) (int, error) {
	fd, err := unix.Socket(unix.AF_INET, kind|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return -1, err
	}
	limit := unix.NsecToTimeval(patience.Nanoseconds())
	err = errors.Join(unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &limit),
		unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_SNDTIMEO, &limit))
	if kind == unix.SOCK_STREAM {
		// One thread writes a whole chunk before it reads. Reno is always available, and does not pace with timers.
		err = errors.Join(err, unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_SNDBUFFORCE, 32*chunk),
			unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 32*chunk),
			unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NODELAY, 1),
			unix.SetsockoptString(fd, unix.IPPROTO_TCP, unix.TCP_CONGESTION, "reno"))
	}
	if err != nil {
		_ = unix.Close(fd)
		return -1, fmt.Errorf("set the options of a socket: %w", err)
	}
	return fd, nil
}

// listen returns a socket of the server at the next port that the policy allows.
func (p *path) listen(kind int) (fd, port int, err error) {
	*p.ports++
	port = *p.ports
	if err := p.to.Do(func() (err error) { fd, err = socket(kind); return err }); err != nil {
		return -1, 0, err
	}
	p.t.Cleanup(func() { _ = unix.Close(fd) })
	err = unix.Bind(fd, &unix.SockaddrInet4{Port: port})
	if err == nil && kind == unix.SOCK_STREAM {
		err = unix.Listen(fd, 16)
	}
	return fd, port, err
}

// A connection has both ends. They share a buffer, whose content does not matter.
type connection struct{ client, server int }

var buffer [chunk]byte

// dial connects from the namespace of the thread. With datagrams, the listener gets connected to the client.
func (p *path) dial(kind, listener, port int) (c connection, err error) {
	c.server = -1
	if c.client, err = socket(kind); err != nil {
		return c, err
	}
	to := &unix.SockaddrInet4{Addr: p.addr.As4(), Port: port}
	err = uninterrupted(func() error { return unix.Connect(c.client, to) })
	switch {
	case err != nil:
	case kind == unix.SOCK_STREAM:
		err = uninterrupted(func() (err error) {
			c.server, _, err = unix.Accept4(listener, unix.SOCK_CLOEXEC)
			return err
		})
	default:
		c.server, err = answer(listener, c.client)
	}
	if err != nil {
		c.close()
		return c, fmt.Errorf("connect to %v, port %d: %w", p.addr, port, err)
	}
	return c, nil
}

// answer returns a copy of a socket for datagrams that is connected to the address from which it sees the client.
func answer(listener, client int) (int, error) {
	var sender unix.Sockaddr
	_, err := unix.Write(client, buffer[:1])
	if err == nil {
		err = uninterrupted(func() (err error) { _, sender, err = unix.Recvfrom(listener, buffer[:1], 0); return err })
	}
	if err == nil {
		err = unix.Connect(listener, sender)
	}
	if err != nil {
		return -1, err
	}
	return unix.FcntlInt(uintptr(listener), unix.F_DUPFD_CLOEXEC, 0)
}

// establish returns a long connection, which stays until the test ends.
func (p *path) establish(kind int) (c connection, err error) {
	listener, port, err := p.listen(kind)
	if err != nil {
		return c, err
	}
	if err := p.from.Do(func() (err error) { c, err = p.dial(kind, listener, port); return err }); err != nil {
		return c, err
	}
	p.t.Cleanup(c.close)
	for i := 0; i < settling && err == nil; i++ {
		err = c.trip()
	}
	return c, err
}

// close ends the server first, so that the client's ports do not linger.
func (c connection) close() {
	_ = unix.Close(c.server)
	_ = unix.Close(c.client)
}

// trip sends a byte to the server and back.
func (c connection) trip() error {
	if err := transfer(c.client, c.server, 1); err != nil {
		return err
	}
	return transfer(c.server, c.client, 1)
}

func (c connection) sends(size int) operation {
	return func() error { return transfer(c.client, c.server, size) }
}

func transfer(from, to, size int) error {
	if err := whole(unix.Write, from, size); err != nil {
		return fmt.Errorf("send: %w", err)
	}
	if err := whole(unix.Read, to, size); err != nil {
		return fmt.Errorf("receive: %w", err)
	}
	return nil
}

func whole(move func(int, []byte) (int, error), fd, size int) error {
	for size > 0 {
		switch n, err := move(fd, buffer[:size]); {
		case err == nil && n == 0:
			return io.ErrUnexpectedEOF
		case err == nil:
			size -= n
		case !errors.Is(err, unix.EINTR):
			return err
		}
	}
	return nil
}

// uninterrupted repeats a call after a signal of Go's runtime. The kernel does not restart calls with a time limit.
func uninterrupted(call func() error) error {
	for {
		if err := call(); !errors.Is(err, unix.EINTR) {
			return err
		}
	}
}
