package nl

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/netns"
)

// perSend is the number of requests in one system call. The receive queue must have room for an error for each of them.
const perSend = 64

// Op is the kind of a write.
type Op string

// The kinds of writes.
const (
	Add    Op = "add"    // fails with [ErrExists] if the key exists
	Set    Op = "set"    // adds or replaces
	Delete Op = "delete" // an absent object is not an error
)

// Bulk reads and writes large numbers of routes, neighbours and forwarding entries without an allocation per entry. It is safe for
// concurrent use, but a function that it calls must not use it.
type Bulk struct {
	port   uint32 // of the socket, which the kernel names in most events
	writes atomic.Uint64
	echoes echoes

	mu      sync.Mutex
	fd      int // negative: closed
	seq     uint32
	in, out []byte
}

// OpenBulk opens a network namespace.
func OpenBulk(ns *netns.NS) (*Bulk, error) {
	b := &Bulk{fd: -1, in: make([]byte, 64<<10)}
	if err := ns.Do(b.open); err != nil {
		b.Close()
		return nil, fmt.Errorf("open route netlink in %s: %w", ns.Path(), err)
	}
	return b, nil
}

func (b *Bulk) open() (err error) {
	if b.fd, err = unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_ROUTE); err != nil {
		return err
	}
	for _, option := range []int{unix.NETLINK_CAP_ACK, unix.NETLINK_EXT_ACK, unix.NETLINK_GET_STRICT_CHK} {
		_ = unix.SetsockoptInt(b.fd, unix.SOL_NETLINK, option, 1) // old kernels send more data and fewer details
	}
	if err := unix.Bind(b.fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return err
	}
	addr, err := unix.Getsockname(b.fd)
	if err != nil {
		return err
	}
	b.port = addr.(*unix.SockaddrNetlink).Pid
	limit := unix.NsecToTimeval(timeout.Nanoseconds())
	return unix.SetsockoptTimeval(b.fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &limit)
}

// Close waits for a running call and closes the socket. Later calls fail with an error that matches [io/fs.ErrClosed].
func (b *Bulk) Close() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.fd >= 0 {
		_ = unix.Close(b.fd)
		b.fd = -1
	}
}

// Writes returns the number of write requests so far, including refused ones.
func (b *Bulk) Writes() uint64 { return b.writes.Load() }

// queue appends a request to the next datagram.
func (b *Bulk) queue(kind, flags uint16, body func([]byte) []byte) {
	b.seq++
	start := len(b.out)
	b.out = body(append(b.out, make([]byte, unix.SizeofNlMsghdr)...))
	header := b.out[start:]
	binary.NativeEndian.PutUint32(header, uint32(len(header)))
	binary.NativeEndian.PutUint16(header[4:], kind)
	binary.NativeEndian.PutUint16(header[6:], unix.NLM_F_REQUEST|flags)
	binary.NativeEndian.PutUint32(header[8:], b.seq)
}

// exchange sends the queued requests, and passes all answers to take, up to the final answer to the last request.
func (b *Bulk) exchange(take func(message)) error {
	requests := b.out
	b.out = b.out[:0]
	if b.fd < 0 {
		return errClosed
	}
	if _, err := unix.Write(b.fd, requests); err != nil {
		return err
	}
	for {
		n, err := unix.Read(b.fd, b.in)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err != nil {
			b.drain()
			return err
		}
		for m := range messages(b.in[:n]) {
			take(m)
			if m.seq == b.seq && m.final() {
				return nil
			}
		}
	}
}

// drain empties the queue after an error: until then the kernel drops further answers, and refuses another dump.
func (b *Bulk) drain() {
	for {
		if _, _, err := unix.Recvfrom(b.fd, b.in, unix.MSG_DONTWAIT); err != nil {
			return
		}
	}
}

// dump passes the body of each entry to take, which must not keep it.
func (b *Bulk) dump(object string, kind uint16, request []byte, take func([]byte)) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.queue(kind, unix.NLM_F_DUMP, func(out []byte) []byte { return append(out, request...) })
	var result error
	err := b.exchange(func(m message) {
		if m.seq != b.seq {
			return
		}
		if m.flags&unix.NLM_F_DUMP_INTR != 0 {
			result = ErrPartial
		}
		if !m.final() {
			take(m.data)
		} else if err := m.err(); err != nil && !absent(err) { // a missing table or link is empty
			result = err
		}
	})
	if err = errors.Join(err, result); err != nil {
		return &Error{Op: "list", Object: object, Err: err}
	}
	return nil
}

// write sends n requests and returns the kernel's answer to each. kind is the RTM_NEW constant. Only the last request of a datagram
// asks for an acknowledgement: the kernel works in order and always reports errors.
func (b *Bulk) write(op Op, kind uint16, n int, encode func(out []byte, i int) []byte) []error {
	var flags uint16
	switch op {
	case Add:
		flags = unix.NLM_F_CREATE | unix.NLM_F_EXCL
	case Set:
		flags = unix.NLM_F_CREATE | unix.NLM_F_REPLACE
	case Delete:
		kind++
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.writes.Add(uint64(n))
	errs := make([]error, n)
	for from := 0; from < n; from += perSend {
		part := errs[from:min(from+perSend, n)]
		for i := range part {
			ack := uint16(0)
			if i == len(part)-1 {
				ack = unix.NLM_F_ACK
			}
			b.queue(kind, flags|ack, func(out []byte) []byte { return encode(out, from+i) })
		}
		b.collect(part)
	}
	return errs
}

// collect sends the queued requests and stores their results. If answers are lost, all requests count as failed.
func (b *Bulk) collect(results []error) {
	first := b.seq - uint32(len(results)) + 1
	err := b.exchange(func(m message) {
		if i := m.seq - first; i < uint32(len(results)) && m.final() {
			results[i] = m.err()
		}
	})
	if err != nil {
		for i := range results {
			results[i] = err
		}
	}
}

// named converts the kernel's answers to the errors of this package.
func named[T fmt.Stringer](op Op, objects []T, errs []error) []error {
	for i, err := range errs {
		switch {
		case err == nil:
		case op == Delete && absent(err):
			errs[i] = nil
		default:
			errs[i] = &Error{Op: string(op), Object: objects[i].String(), Err: err}
		}
	}
	return errs
}

// A message is a netlink message inside a receive buffer.
type message struct {
	kind, flags uint16
	seq         uint32
	data        []byte
}

func (m message) final() bool { return m.kind == unix.NLMSG_DONE || m.kind == unix.NLMSG_ERROR }

// err returns the errno of a final message, with the kernel's explanation.
func (m message) err() error {
	const explained = unix.NLM_F_CAPPED | unix.NLM_F_ACK_TLVS
	errno := unix.Errno(-int32At(m.data, 0))
	if errno == 0 {
		return nil
	}
	if text := attr(m.data, unix.SizeofNlMsgerr, unix.NLMSGERR_ATTR_MSG); m.flags&explained == explained && text != nil {
		return fmt.Errorf("%w: %s", errno, bytes.TrimRight(text, "\x00"))
	}
	return errno
}

// messages yields the messages of a datagram, up to a malformed one.
func messages(b []byte) iter.Seq[message] {
	return func(yield func(message) bool) {
		for len(b) >= unix.SizeofNlMsghdr {
			order, length := binary.NativeEndian, int32At(b, 0)
			if length < unix.SizeofNlMsghdr || length > len(b) ||
				!yield(message{order.Uint16(b[4:]), order.Uint16(b[6:]), order.Uint32(b[8:]), b[unix.SizeofNlMsghdr:length]}) {
				return
			}
			b = b[min(aligned(length), len(b)):]
		}
	}
}

// attributes yields the kinds and values of a list of attributes, up to a malformed one.
func attributes(b []byte) iter.Seq2[uint16, []byte] {
	return func(yield func(uint16, []byte) bool) {
		for len(b) >= unix.SizeofRtAttr {
			length := int(binary.NativeEndian.Uint16(b))
			if length < unix.SizeofRtAttr || length > len(b) ||
				!yield(binary.NativeEndian.Uint16(b[2:])&^unix.NLA_F_NESTED, b[unix.SizeofRtAttr:length]) {
				return
			}
			b = b[min(aligned(length), len(b)):]
		}
	}
}

func aligned(n int) int { return (n + 3) &^ 3 }
