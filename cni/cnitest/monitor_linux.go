package cnitest

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// monitorBuffer is the size of a socket's queue in bytes.
const monitorBuffer = 8 << 20

// Monitor starts recording. [Monitor.Changes] returns all later changes. The caller must close the Monitor.
func (n *Namespace) Monitor() (*Monitor, error) {
	m := &Monitor{name: n.name}
	err := n.Do(func() error {
		if err := m.listen(unix.NETLINK_ROUTE, routeGroups()...); err != nil {
			return err
		}

		err := m.listen(unix.NETLINK_NETFILTER, unix.NFNLGRP_NFTABLES)
		if errors.Is(err, unix.EPROTONOSUPPORT) {
			return nil // the kernel does not support nftables
		}
		return err
	})
	if err != nil {
		m.Close()
		return nil, fmt.Errorf("monitor %s: %w", n.name, err)
	}
	return m, nil
}

func routeGroups() []int {
	return []int{
		unix.RTNLGRP_LINK, unix.RTNLGRP_NEIGH, unix.RTNLGRP_TC, unix.RTNLGRP_NEXTHOP,
		unix.RTNLGRP_IPV4_IFADDR, unix.RTNLGRP_IPV4_ROUTE, unix.RTNLGRP_IPV4_RULE, unix.RTNLGRP_IPV4_NETCONF,
		unix.RTNLGRP_IPV6_IFADDR, unix.RTNLGRP_IPV6_ROUTE, unix.RTNLGRP_IPV6_RULE, unix.RTNLGRP_IPV6_NETCONF,
	}
}

// listen opens a socket in the namespace of the calling thread and joins the groups.
func (m *Monitor) listen(protocol int, groups ...int) error {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, protocol)
	if err != nil {
		return err
	}
	m.sockets = append(m.sockets, fd)

	if unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, monitorBuffer) != nil {
		if err := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUF, monitorBuffer); err != nil {
			return err
		}
	}

	if err := unix.Bind(fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return err
	}
	for _, group := range groups {
		if err := unix.SetsockoptInt(fd, unix.SOL_NETLINK, unix.NETLINK_ADD_MEMBERSHIP, group); err != nil {
			return err
		}
	}
	return nil
}

// Changes returns the notifications since the start of the Monitor or the previous call of Changes, and does
// not wait. An error that matches [ErrMissed] is returned together with the recorded changes.
func (m *Monitor) Changes() ([]Change, error) {
	var all []Change
	var missed error
	buf := make([]byte, 1<<16)
	for _, fd := range m.sockets {
		for {
			size, from, err := unix.Recvfrom(fd, buf, 0)
			if errors.Is(err, unix.EAGAIN) {
				break
			}
			if errors.Is(err, unix.ENOBUFS) {
				missed = ErrMissed
				continue
			}
			if err != nil && !errors.Is(err, unix.EINTR) {
				return all, fmt.Errorf("read monitor of %s: %w", m.name, err)
			}
			all = append(all, decodeChanges(buf[:max(size, 0)], from)...)
		}
	}

	if missed != nil {
		return all, fmt.Errorf("read monitor of %s: %w", m.name, missed)
	}
	return all, nil
}

// decodeChanges decodes one datagram. It ignores datagrams that do not come from the kernel.
func decodeChanges(datagram []byte, from unix.Sockaddr) []Change {
	if sender, ok := from.(*unix.SockaddrNetlink); !ok || sender.Pid != 0 {
		return nil
	}

	messages, err := syscall.ParseNetlinkMessage(datagram)
	if err != nil {
		return []Change{{What: "unreadable netlink notification: " + err.Error()}}
	}

	var all []Change
	for _, m := range messages {
		if what, ok := describe(m); ok {
			all = append(all, Change{What: what, Port: m.Header.Pid})
		}
	}
	return all
}

// Close stops recording.
func (m *Monitor) Close() {
	for _, fd := range m.sockets {
		_ = unix.Close(fd)
	}
	m.sockets = nil
}

const (
	// netconfIfindex is NETCONFA_IFINDEX of linux/netconf.h, netconfHeader the size of a
	// netconfmsg with its padding.
	netconfIfindex = 1
	netconfHeader  = 4

	// stateOffset is the offset of the state in a ndmsg (linux/neighbor.h).
	stateOffset = 8
)

// messageLayout is the layout of messages about one kind of object.
type messageLayout struct {
	object     string
	headerSize int
	attrs      []shownAttr
}

// shownAttr is a netlink attribute that appears in the description of a message.
type shownAttr struct {
	kind   uint16
	prefix string
	format func([]byte) string
}

// layouts returns the rtnetlink(7) message layouts, keyed by RTM_NEW* type.
func layouts() map[uint16]messageLayout {
	return map[uint16]messageLayout{
		unix.RTM_NEWLINK: {"link", unix.SizeofIfInfomsg, []shownAttr{{unix.IFLA_IFNAME, "", nameText}}},
		unix.RTM_NEWADDR: {"addr", unix.SizeofIfAddrmsg, []shownAttr{{unix.IFA_ADDRESS, "", addrText}}},
		unix.RTM_NEWROUTE: {"route", unix.SizeofRtMsg, []shownAttr{
			{unix.RTA_DST, "", addrText}, {unix.RTA_GATEWAY, "via ", addrText}, {unix.RTA_OIF, "dev ", numberText},
		}},
		unix.RTM_NEWNEIGH: {
			"neighbour", unix.SizeofNdMsg, []shownAttr{{unix.NDA_DST, "", addrText}, {unix.NDA_LLADDR, "mac ", macText}},
		},
		unix.RTM_NEWRULE:    {"rule", unix.SizeofRtMsg, []shownAttr{{unix.FRA_PRIORITY, "priority ", numberText}}},
		unix.RTM_NEWNETCONF: {"setting", netconfHeader, []shownAttr{{netconfIfindex, "dev ", numberText}}},
		unix.RTM_NEWNEXTHOP: {object: "next hop"},
		unix.RTM_NEWQDISC:   {object: "queueing discipline"},
		unix.RTM_NEWTCLASS:  {object: "class"},
		unix.RTM_NEWTFILTER: {object: "filter"},
	}
}

// describe returns a notification as text, and false for objects that the kernel adds and removes by itself.
func describe(m syscall.NetlinkMessage) (string, bool) {
	kind := m.Header.Type
	switch {
	case kind>>8 == unix.NFNL_SUBSYS_NFTABLES:
		return fmt.Sprintf("nftables message %d", kind&0xff), true
	case kind < unix.RTM_NEWLINK,
		kind&^3 == unix.RTM_NEWNEIGH && transient(m),
		kind == unix.RTM_NEWLINK && isBridgePortUpdate(m):
		return "", false
	}
	return describeRtnetlink(m), true
}

// describeRtnetlink describes an rtnetlink message, such as "new link eth0".
func describeRtnetlink(m syscall.NetlinkMessage) string {
	l, known := layouts()[m.Header.Type&^3] // round down to the RTM_NEW* type
	if !known {
		return fmt.Sprintf("message of type %d", m.Header.Type)
	}

	w := words{verb(m.Header.Type), l.object}
	if l.headerSize > 0 && len(m.Data) > l.headerSize {
		w = append(w, formatAttrs(m.Data, l)...)
	}
	return w.String()
}

// verb returns the verb of an rtnetlink message type. Types come in groups of four: new, delete, get and set.
func verb(kind uint16) string { return []string{"new", "delete", "get", "set"}[kind%4] }

// transient reports whether a notification is about a neighbor or FDB entry that the kernel manages by itself.
// Configured entries are permanent, or static (NOARP) in an FDB. The state does not reveal a requested deletion,
// because it is "failed" by then. The netlink port ID (nlmsg_pid) does: it is 0 for the kernel's own changes.
func transient(m syscall.NetlinkMessage) bool {
	if len(m.Data) < unix.SizeofNdMsg || m.Header.Pid != 0 {
		return false
	}

	configured := uint16(unix.NUD_PERMANENT)
	if m.Data[0] == unix.AF_BRIDGE { // ndmsg.ndm_family
		configured |= unix.NUD_NOARP
	}
	return binary.NativeEndian.Uint16(m.Data[stateOffset:])&configured == 0
}

// isBridgePortUpdate reports whether a notification carries a bridge port's settings. The bridge repeats it 15
// seconds after the port joins (br_forward_delay_timer_expired). Joining and leaving are still recorded, as changes of
// the link itself.
func isBridgePortUpdate(m syscall.NetlinkMessage) bool {
	return len(m.Data) > 0 && m.Data[0] == unix.AF_BRIDGE
}

// formatAttrs renders the family and the attributes in the layout.
func formatAttrs(data []byte, l messageLayout) []string {
	var out []string
	switch data[0] {
	case unix.AF_INET:
		out = append(out, "ipv4")
	case unix.AF_INET6:
		out = append(out, "ipv6")
	case unix.AF_BRIDGE: // an FDB, or a bridge port
		out = append(out, "bridge")
	}

	values := nlmsg.Attrs(data[l.headerSize:])
	for _, a := range l.attrs {
		if value := values.Get(a.kind); value != nil {
			out = append(out, a.prefix+a.format(value))
		}
	}

	if l.object == "neighbour" && binary.NativeEndian.Uint16(data[stateOffset:])&unix.NUD_FAILED != 0 {
		out = append(out, "failed") // the kernel marks an entry as failed before deleting it
	}
	return out
}

func nameText(b []byte) string { return strings.TrimRight(string(b), "\x00") }
func addrText(b []byte) string { return net.IP(b).String() }
func macText(b []byte) string  { return net.HardwareAddr(b).String() }

func numberText(b []byte) string {
	if len(b) != 4 {
		return fmt.Sprintf("%x", b)
	}
	return fmt.Sprint(int32(binary.NativeEndian.Uint32(b)))
}
