package nl

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"os"
	"sync"
	"time"

	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// A socket is a blocking route netlink socket with strict checks and one buffer. The library's socket allocates 64 KiB for each answer,
// and wakes the thread of Go's poller, which together cost more than most requests.
type socket struct {
	port uint32 // which the kernel names in most events

	mu      sync.Mutex
	fd      int // negative: closed
	seq     uint32
	in, out []byte
}

func newSocket() *socket { return &socket{fd: -1, in: make([]byte, 64<<10)} }

// open opens the socket in the namespace of the calling thread.
func (s *socket) open() (err error) {
	if s.fd, err = unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_ROUTE); err != nil {
		return err
	}
	for _, option := range []int{unix.NETLINK_CAP_ACK, unix.NETLINK_EXT_ACK, unix.NETLINK_GET_STRICT_CHK} {
		_ = unix.SetsockoptInt(s.fd, unix.SOL_NETLINK, option, 1) // old kernels send more data and fewer details
	}
	if err := unix.Bind(s.fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return err
	}
	addr, err := unix.Getsockname(s.fd)
	if err != nil {
		return err
	}
	s.port = addr.(*unix.SockaddrNetlink).Pid
	limit := unix.NsecToTimeval(timeout.Nanoseconds())
	return unix.SetsockoptTimeval(s.fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &limit)
}

// Close waits for a running call and closes the socket. Later calls fail with an error that matches [io/fs.ErrClosed].
func (s *socket) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.fd >= 0 {
		_ = unix.Close(s.fd)
		s.fd = -1
	}
}

// queue appends a request to the next datagram.
func (s *socket) queue(kind, flags uint16, body func([]byte) []byte) {
	s.seq++
	start := len(s.out)
	s.out = body(append(s.out, make([]byte, unix.SizeofNlMsghdr)...))
	header := s.out[start:]
	binary.NativeEndian.PutUint32(header, uint32(len(header)))
	binary.NativeEndian.PutUint16(header[4:], kind)
	binary.NativeEndian.PutUint16(header[6:], unix.NLM_F_REQUEST|flags)
	binary.NativeEndian.PutUint32(header[8:], s.seq)
}

// exchange sends the queued requests, and passes all answers to take, up to the final answer to the last request.
func (s *socket) exchange(take func(message)) error {
	requests := s.out
	s.out = s.out[:0]
	if s.fd < 0 {
		return errClosed
	}
	if err := unix.Sendto(s.fd, requests, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return err
	}
	for {
		n, err := unix.Read(s.fd, s.in)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if err != nil {
			s.drain()
			return err
		}
		for m := range messages(s.in[:n]) {
			take(m)
			if m.seq == s.seq && m.final() {
				return nil
			}
		}
	}
}

// drain empties the queue after an error: until then the kernel drops further answers, and refuses another dump.
func (s *socket) drain() {
	for {
		if _, _, err := unix.Recvfrom(s.fd, s.in, unix.MSG_DONTWAIT); err != nil {
			return
		}
	}
}

// ask sends a request with NLM_F_ACK or NLM_F_DUMP, and returns the bodies of the answers. The error of an interrupted dump is EINTR.
func (s *socket) ask(req *nlsys.NetlinkRequest) (answers [][]byte, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue(req.Type, req.Flags, func(out []byte) []byte { return append(out, req.Serialize()[unix.SizeofNlMsghdr:]...) })
	var refused, interrupted error
	err := s.exchange(func(m message) {
		if m.seq != s.seq {
			return
		}
		if m.flags&unix.NLM_F_DUMP_INTR != 0 {
			interrupted = unix.EINTR
		}
		if m.final() {
			refused = m.err()
		} else {
			answers = append(answers, bytes.Clone(m.data))
		}
	})
	return answers, cmp.Or(err, refused, interrupted)
}

// begin sends the only request of a socket from another goroutine, because the kernel handles a request inside the call
// that sends it. It returns at the first answer. end waits for the call and closes the socket.
func (s *socket) begin(req *nlsys.NetlinkRequest) (end func(), _ error) {
	if err := unix.SetNonblock(s.fd, true); err != nil {
		return s.Close, err
	}
	file := os.NewFile(uintptr(s.fd), "netlink")
	var sending sync.WaitGroup
	var unsent error
	sending.Go(func() {
		// Without an address, the kernel also checks the rights of the thread that opened the socket.
		if unsent = unix.Sendto(s.fd, req.Serialize(), 0, nil); unsent != nil {
			_ = file.SetReadDeadline(time.Now())
		}
	})
	end = func() {
		sending.Wait()
		_ = file.Close()
	}
	n, err := file.Read(s.in)
	if err != nil {
		sending.Wait()
		return end, cmp.Or(unsent, err)
	}
	for m := range messages(s.in[:n]) {
		if m.final() {
			return end, m.err()
		}
	}
	return end, nil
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
