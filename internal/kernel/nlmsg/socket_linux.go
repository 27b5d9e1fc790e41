package nlmsg

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// Timeout limits the wait for an answer; the kernel answers at once or never.
const Timeout = 30 * time.Second

// ErrChanged means that the objects changed during their dump, which may have omitted or repeated some.
const ErrChanged = unix.EINTR

// A Message is a netlink message inside a receive buffer.
type Message struct {
	Kind, Flags uint16
	Seq         uint32
	Port        uint32 // in an event, the port ID of the socket whose request caused it, or 0
	Data        []byte
}

// Append appends a request to b. It calls body to append the payload after the header.
func Append(b []byte, kind, flags uint16, seq uint32, body func([]byte) []byte) []byte {
	start := len(b)
	b = body(append(b, make([]byte, unix.SizeofNlMsghdr)...))

	header := b[start:]
	binary.NativeEndian.PutUint32(header, uint32(len(header)))
	binary.NativeEndian.PutUint16(header[4:], kind)
	binary.NativeEndian.PutUint16(header[6:], unix.NLM_F_REQUEST|flags)
	binary.NativeEndian.PutUint32(header[8:], seq)
	return b
}

// Messages yields the messages of a datagram, up to a malformed one.
func Messages(datagram []byte) iter.Seq[Message] {
	return func(yield func(Message) bool) {
		order := binary.NativeEndian
		for b := datagram; len(b) >= unix.SizeofNlMsghdr; {
			length := int(order.Uint32(b))
			if length < unix.SizeofNlMsghdr || length > len(b) {
				return
			}

			m := Message{
				Kind: order.Uint16(b[4:]), Flags: order.Uint16(b[6:]), Seq: order.Uint32(b[8:]), Port: order.Uint32(b[12:]),
				Data: b[unix.SizeofNlMsghdr:length],
			}
			if !yield(m) {
				return
			}
			b = b[min(aligned(length), len(b)):]
		}
	}
}

// Final reports whether the message is the last answer to a request.
func (m Message) Final() bool { return m.Kind == unix.NLMSG_DONE || m.Kind == unix.NLMSG_ERROR }

// Err returns the errno of a final message, with the kernel's explanation.
func (m Message) Err() error {
	const explained = unix.NLM_F_CAPPED | unix.NLM_F_ACK_TLVS
	if len(m.Data) < 4 || binary.NativeEndian.Uint32(m.Data) == 0 {
		return nil
	}

	errno := unix.Errno(-int32(binary.NativeEndian.Uint32(m.Data)))
	text := Attrs(m.Data[min(unix.SizeofNlMsgerr, len(m.Data)):]).Get(unix.NLMSGERR_ATTR_MSG)
	if m.Flags&explained == explained && text != nil {
		return fmt.Errorf("%w: %s", errno, text.Text())
	}
	return errno
}

// A Socket is a blocking netlink socket with strict checking. It joins no multicast groups, and is not safe for
// concurrent use. Before Open and after Close, requests fail with an error that matches [fs.ErrClosed].
type Socket struct {
	FD       int    // negative: closed
	Seq      uint32 // of the last request
	Received int    // bytes of all answers

	out []byte
}

// A buffer holds the largest datagram that the kernel sends.
type buffer [64 << 10]byte

// buffers are shared, because an agent opens dozens of short-lived sockets for each pod.
var buffers = sync.Pool{New: func() any { return new(buffer) }} //nolint:gochecknoglobals // it holds no state

// NewSocket returns a closed socket.
func NewSocket() *Socket { return &Socket{FD: -1} }

// Open opens the socket in the namespace of the calling thread, where it stays. Close it after an error, too.
func (s *Socket) Open(protocol int) (err error) {
	if s.FD, err = unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, protocol); err != nil {
		return err
	}

	for _, option := range []int{unix.NETLINK_CAP_ACK, unix.NETLINK_EXT_ACK, unix.NETLINK_GET_STRICT_CHK} {
		_ = unix.SetsockoptInt(s.FD, unix.SOL_NETLINK, option, 1) // old kernels send more data and fewer details
	}

	limit := unix.NsecToTimeval(Timeout.Nanoseconds())
	return unix.SetsockoptTimeval(s.FD, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &limit)
}

// Close closes the socket. Further calls do nothing.
func (s *Socket) Close() {
	if s.FD >= 0 {
		_ = unix.Close(s.FD)
		s.FD = -1
	}
}

// Queue appends a request to the datagram of the next [Socket.Exchange].
func (s *Socket) Queue(kind, flags uint16, body func([]byte) []byte) {
	s.Seq++
	s.out = Append(s.out, kind, flags, s.Seq, body)
}

// Exchange sends the queued requests, and passes all answers to take, up to the final answer to the last request.
// take must not keep a message's data.
func (s *Socket) Exchange(take func(Message)) error {
	requests := s.out
	s.out = s.out[:0]
	if err := s.send(requests); err != nil {
		return err
	}

	in := buffers.Get().(*buffer)
	defer buffers.Put(in)

	for {
		n, err := unix.Read(s.FD, in[:])
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err != nil {
			_ = s.drain() // until then the kernel drops further answers, and refuses another dump
			return err
		}

		s.Received += n
		for m := range Messages(in[:n]) {
			take(m)
			if m.Seq == s.Seq && m.Final() {
				return nil
			}
		}
	}
}

// Ask sends a request with NLM_F_ACK or NLM_F_DUMP, and passes the body of each answer to take, which must not keep it.
// The error of an interrupted dump is [ErrChanged].
func (s *Socket) Ask(kind, flags uint16, body []byte, take func([]byte)) error {
	s.Queue(kind, flags, func(out []byte) []byte { return append(out, body...) })

	var refused, changed error
	err := s.Exchange(func(m Message) {
		if m.Seq != s.Seq {
			return // the rest of a dump that failed
		}

		if m.Flags&unix.NLM_F_DUMP_INTR != 0 {
			changed = ErrChanged
		}
		if m.Final() {
			refused = m.Err()
		} else {
			take(m.Data)
		}
	})
	return cmp.Or(err, refused, changed)
}

// Send sends requests without NLM_F_ACK in one datagram, and returns the first error. The kernel has queued all errors
// when the system call returns.
func (s *Socket) Send(requests []byte) error {
	// The buffer must hold the whole datagram. In a user namespace, net.core.wmem_max limits it.
	if size := len(requests); size > 128<<10 {
		if err := unix.SetsockoptInt(s.FD, unix.SOL_SOCKET, unix.SO_SNDBUFFORCE, size); err != nil {
			_ = unix.SetsockoptInt(s.FD, unix.SOL_SOCKET, unix.SO_SNDBUF, size)
		}
	}

	if err := s.send(requests); errors.Is(err, unix.EMSGSIZE) {
		return fmt.Errorf("%w; raise the host's net.core.wmem_max to %d or more", err, len(requests))
	} else if err != nil {
		return err
	}
	return s.drain()
}

func (s *Socket) send(datagram []byte) error {
	if s.FD < 0 {
		return fmt.Errorf("netlink socket: %w", fs.ErrClosed)
	}
	return unix.Sendto(s.FD, datagram, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK})
}

// drain empties the receive queue, and returns the first error in it.
func (s *Socket) drain() error {
	in := buffers.Get().(*buffer)
	defer buffers.Put(in)

	var first, lost error
	for {
		n, _, err := unix.Recvfrom(s.FD, in[:], unix.MSG_DONTWAIT)
		switch {
		case errors.Is(err, unix.EAGAIN):
			return cmp.Or(first, lost)
		case errors.Is(err, unix.ENOBUFS): // too many errors; the queued ones must not remain for the next request
			lost = err
			continue
		case err != nil:
			return err
		}

		for m := range Messages(in[:n]) {
			if first == nil && m.Final() {
				first = m.Err()
			}
		}
	}
}
