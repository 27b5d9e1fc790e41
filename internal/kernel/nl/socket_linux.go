package nl

import (
	"bytes"
	"cmp"
	"os"
	"slices"
	"sync"
	"time"

	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// A socket is a route netlink socket that is safe for concurrent use.
type socket struct {
	port uint32 // the netlink port ID, which most events caused by this socket carry

	mu   sync.Mutex
	sock *nlmsg.Socket
}

func newSocket() *socket { return &socket{sock: nlmsg.NewSocket()} }

// open opens the socket in the namespace of the calling thread.
func (s *socket) open() error {
	if err := s.sock.Open(unix.NETLINK_ROUTE); err != nil {
		return err
	}
	if err := unix.Bind(s.sock.FD, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return err
	}

	addr, err := unix.Getsockname(s.sock.FD)
	if err != nil {
		return err
	}
	s.port = addr.(*unix.SockaddrNetlink).Pid
	return nil
}

// Close waits for a running call and closes the socket. Later calls fail with an error that matches [io/fs.ErrClosed].
func (s *socket) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sock.Close()
}

// Requests returns the number of requests so far, including reads.
func (s *socket) Requests() uint32 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sock.Seq
}

// scan is [nlmsg.Socket.Ask].
func (s *socket) scan(kind, flags uint16, body []byte, take func([]byte)) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sock.Ask(kind, flags, body, take)
}

// ask is scan for a header with attributes, and keeps the answers.
func (s *socket) ask(kind, flags uint16, header []byte, attrs ...*nlsys.RtAttr) (answers [][]byte, err error) {
	request := slices.Clip(header)
	for _, attr := range attrs {
		request = append(request, attr.Serialize()...)
	}

	err = s.scan(kind, flags, request, func(body []byte) { answers = append(answers, bytes.Clone(body)) })
	return answers, err
}

// tell is ask for a request that the kernel only acknowledges.
func (s *socket) tell(kind, flags uint16, header []byte, attrs ...*nlsys.RtAttr) error {
	_, err := s.ask(kind, flags|unix.NLM_F_ACK, header, attrs...)
	return err
}

// intAttr returns an attribute of four bytes.
func intAttr(kind, n int) *nlsys.RtAttr { return nlsys.NewRtAttr(kind, nlsys.Uint32Attr(uint32(n))) }

// linkHeader returns a struct ifinfomsg.
func linkHeader(family, index int) []byte {
	msg := nlsys.NewIfInfomsg(family)
	msg.Index = int32(index)
	return msg.Serialize()
}

// begin sends the only request of a socket from another goroutine, because the kernel handles a request inside the call
// that sends it. It returns at the first answer. end waits for the call and closes the socket.
func (s *socket) begin(req *nlsys.NetlinkRequest) (end func(), _ error) {
	if err := unix.SetNonblock(s.sock.FD, true); err != nil {
		return s.Close, err
	}
	file := os.NewFile(uintptr(s.sock.FD), "netlink")

	var sending sync.WaitGroup
	var unsent error
	sending.Go(func() {
		// Without an address, the kernel also checks the capabilities of the thread that opened the socket.
		unsent = unix.Sendto(s.sock.FD, req.Serialize(), 0, nil)
		if unsent != nil {
			_ = file.SetReadDeadline(time.Now())
		}
	})
	end = func() {
		sending.Wait()
		_ = file.Close()
	}

	answer := make([]byte, 32<<10)
	n, err := file.Read(answer)
	if err != nil {
		sending.Wait()
		return end, cmp.Or(unsent, err)
	}

	for m := range nlmsg.Messages(answer[:n]) {
		if m.Final() {
			return end, m.Err()
		}
	}
	return end, nil
}
