package nl

import (
	"github.com/vishvananda/netlink"
	nlsys "github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// The tests need netns and testenv, and testenv needs nl. They are therefore in
// nl_test, and use these exported names.
var (
	ParseNeighbor = parseNeighbor
	ParseEvent    = parseEvent
	SubscribeTiny = subscribe
)

func Dump(read func() ([]int, error)) ([]int, error) { return dump(&Conn{}, "list", "numbers", read) }

func StrictHandle(c *Conn) *netlink.Handle { return c.strict }

func MissesLocalRoute(c *Conn) (bool, error) { return c.missesLocalRoute() }

// BeginUnsendable begins a request that exceeds the send buffer of its socket.
func BeginUnsendable() error {
	s := newSocket()
	if err := s.open(); err != nil {
		return err
	}
	_ = unix.SetsockoptInt(s.sock.FD, unix.SOL_SOCKET, unix.SO_SNDBUF, 0) // the kernel's minimum
	req := nlsys.NewNetlinkRequest(unix.NLMSG_NOOP, unix.NLM_F_ACK)
	req.AddRawData(make([]byte, 1<<20))
	end, err := s.begin(req)
	end()
	return err
}
