package nl

import (
	"bytes"
	"cmp"
	"os"
	"sync"
	"time"

	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// A socket is a route netlink socket that is safe for concurrent use.
type socket struct {
	port uint32 // which the kernel names in most events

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

// scan is [nlmsg.Socket.Ask].
func (s *socket) scan(kind, flags uint16, body []byte, take func([]byte)) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sock.Ask(kind, flags, body, take)
}

// ask is scan for a request of the library, and keeps the answers.
func (s *socket) ask(req *nlsys.NetlinkRequest) (answers [][]byte, err error) {
	err = s.scan(req.Type, req.Flags, req.Serialize()[unix.SizeofNlMsghdr:], func(body []byte) {
		answers = append(answers, bytes.Clone(body))
	})
	return answers, err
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
		// Without an address, the kernel also checks the rights of the thread that opened the socket.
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
