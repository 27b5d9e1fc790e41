package nl

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// receiveBuffer is the socket buffer size in bytes, enough for some ten thousand events. The kernel doubles it.
const receiveBuffer = 8 << 20

// An eventSocket receives the kernel's notifications. Calls of next must not overlap.
type eventSocket struct {
	file *os.File
	raw  syscall.RawConn
	buf  []byte
}

// openEventSocket opens a socket in ns, or in the calling thread's namespace if ns is nil.
func openEventSocket(ns *netns.NS, buffer int, kinds []EventKind) (*eventSocket, error) {
	s := &eventSocket{buf: make([]byte, 64<<10)}
	var err error
	if ns == nil {
		err = s.open(buffer)
	} else {
		err = ns.Do(func() error { return s.open(buffer) })
	}
	if err == nil {
		err = s.join(kinds)
	}
	if err != nil {
		_ = s.file.Close() // works on nil
		return nil, fmt.Errorf("subscribe to network events: %w", err)
	}
	return s, nil
}

// open creates the socket in the calling thread's namespace. buffer is the size of its receive buffer, in bytes.
func (s *eventSocket) open(buffer int) error {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_ROUTE)
	if err != nil {
		return err
	}
	s.file = os.NewFile(uintptr(fd), "netlink events")
	if s.raw, err = s.file.SyscallConn(); err != nil {
		return err
	}

	// Exceeding the system's limit needs CAP_NET_ADMIN.
	if unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, buffer) != nil {
		if err := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF, buffer); err != nil {
			return err
		}
	}

	return unix.Bind(fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK})
}

// control calls fn with the descriptor, also while another goroutine waits for events.
func (s *eventSocket) control(fn func(fd int) error) error {
	var failure error
	err := s.raw.Control(func(fd uintptr) { failure = fn(int(fd)) })
	return errors.Join(err, failure)
}

// join adds kinds of events to those that the socket receives.
func (s *eventSocket) join(kinds []EventKind) error {
	groupsOf := map[EventKind][]int{
		LinkEvent:    {unix.RTNLGRP_LINK},
		AddrEvent:    {unix.RTNLGRP_IPV4_IFADDR, unix.RTNLGRP_IPV6_IFADDR},
		RouteEvent:   {unix.RTNLGRP_IPV4_ROUTE, unix.RTNLGRP_IPV6_ROUTE},
		NeighEvent:   {unix.RTNLGRP_NEIGH},
		RuleEvent:    {unix.RTNLGRP_IPV4_RULE, unix.RTNLGRP_IPV6_RULE},
		NetconfEvent: {unix.RTNLGRP_IPV4_NETCONF, unix.RTNLGRP_IPV6_NETCONF},
		Overflow:     nil,
	}

	return s.control(func(fd int) error {
		for _, kind := range kinds {
			groups, known := groupsOf[kind]
			if !known {
				return fmt.Errorf("unknown kind of event: %v", kind)
			}
			for _, group := range groups {
				if err := unix.SetsockoptInt(fd, unix.SOL_NETLINK, unix.NETLINK_ADD_MEMBERSHIP, group); err != nil {
					return err
				}
			}
		}
		return nil
	})
}

// next passes the events of one datagram to take. It does not wait: without a datagram the error is EAGAIN.
func (s *eventSocket) next(fd int, take func(Event, nlmsg.Message)) error {
	n, _, flags, from, err := unix.Recvmsg(fd, s.buf, nil, 0)
	switch {
	case errors.Is(err, unix.ENOBUFS):
		take(Event{Kind: Overflow}, nlmsg.Message{})
		return nil
	case errors.Is(err, unix.EINTR):
		return nil
	case err != nil:
		return err
	}

	if sender, ok := from.(*unix.SockaddrNetlink); !ok || sender.Pid != 0 {
		return nil // not from the kernel
	}
	if flags&unix.MSG_TRUNC != 0 {
		take(Event{Kind: Overflow}, nlmsg.Message{})
		return nil
	}

	for m := range nlmsg.Messages(s.buf[:n]) {
		if event, ok := parseEvent(m); ok {
			take(event, m)
		}
	}
	return nil
}

// parseEvent decodes the parts of a notification that an Event contains. It reports false for an unknown message type.
func parseEvent(m nlmsg.Message) (Event, bool) {
	switch m.Kind {
	case unix.RTM_NEWLINK, unix.RTM_DELLINK: // struct ifinfomsg
		gone := m.Kind == unix.RTM_DELLINK
		ofPort := !gone && len(m.Data) > 0 && m.Data[0] == unix.AF_BRIDGE
		return Event{Kind: LinkEvent, Link: int32At(m.Data, 4), Gone: gone, ofPort: ofPort}, true
	case unix.RTM_NEWADDR, unix.RTM_DELADDR: // struct ifaddrmsg
		return Event{Kind: AddrEvent, Link: int32At(m.Data, 4), Gone: m.Kind == unix.RTM_DELADDR}, true
	case unix.RTM_NEWNEIGH, unix.RTM_DELNEIGH: // struct ndmsg
		var n Neighbor
		floods := n.decode(m.Data) && n.Floods()
		return Event{Kind: NeighEvent, Link: int32At(m.Data, 4), Floods: floods, Gone: m.Kind == unix.RTM_DELNEIGH}, true
	case unix.RTM_NEWROUTE, unix.RTM_DELROUTE:
		var r Route
		r.decode(m.Data)
		return Event{
			Kind: RouteEvent, Link: r.Link, Dst: r.Dst, Protocol: r.Protocol, OtherTable: r.Table != unix.RT_TABLE_MAIN,
			Gone: m.Kind == unix.RTM_DELROUTE,
		}, true
	case unix.RTM_NEWRULE, unix.RTM_DELRULE:
		return Event{Kind: RuleEvent, Gone: m.Kind == unix.RTM_DELRULE}, true
	case unix.RTM_NEWNETCONF, unix.RTM_DELNETCONF:
		return Event{Kind: NetconfEvent, Link: netconf(m.Data, netconfIndex), Gone: m.Kind == unix.RTM_DELNETCONF}, true
	}
	return Event{}, false
}

// announcesLink reports whether a notification is about a link that was just created.
func announcesLink(m nlmsg.Message) bool {
	const oneSetting = 4 + 8 + 8       // struct netconfmsg, the index and a value
	if m.Kind == unix.RTM_NEWNETCONF { // comes first, and then lists all settings
		return len(m.Data) > oneSetting
	}
	return m.Kind == unix.RTM_NEWLINK && int32At(m.Data, 12) == -1 // all bits of ifi_change
}

// int32At returns 0 when the message is too short.
func int32At(data []byte, at int) int {
	if len(data) < at+4 {
		return 0
	}
	return int(int32(binary.NativeEndian.Uint32(data[at:])))
}

// netconf returns an attribute after a struct netconfmsg, which is one padded byte, or 0.
func netconf(data []byte, kind uint16) int {
	return int32At(nlmsg.Attrs(data[min(unix.NLMSG_ALIGNTO, len(data)):]).Get(kind), 0)
}
