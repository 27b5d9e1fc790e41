package nl

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// Subscribe is the function [Subscribe] without the events of b's own writes, which would make the writer read all
// entries again. ns is the namespace of b. In case of doubt an event is delivered.
func (b *Bulk) Subscribe(ns *netns.NS, kinds ...EventKind) (*Subscription, error) {
	s, err := Subscribe(ns, kinds...)
	if err != nil {
		return nil, err
	}

	if err := s.socket.ignore(b.port); err != nil {
		_ = s.Close()
		return nil, fmt.Errorf("filter network events: %w", err)
	}

	s.writer = b
	b.echoes.reset(1) // one more subscription
	return s, nil
}

// caused reports whether an event is an echo: the kernel's notification of one of b's own writes.
func (b *Bulk) caused(m nlmsg.Message) bool { return m.Port == b.port || b.echoes.isEcho(m) }

// ownFloodState is the state with which we append to a flood list. The event of a forwarding entry does not name the
// socket that has caused it, but has the writer's state. NUD_PROBE means nothing there, so no other program sets it.
const ownFloodState = unix.NUD_PERMANENT | unix.NUD_PROBE

// noPort is a netlink port that the kernel assigns to no socket.
const noPort = 1<<32 - 1

// ignore makes the kernel drop the events that it attributes to the netlink socket with this port, and those of the
// entries that a [Bulk] appends to a flood list. A node may write 50,000 of them at once.
func (s *eventSocket) ignore(port uint32) error {
	// The filter loads numbers in network byte order.
	word := func(n uint32) uint32 { return binary.BigEndian.Uint32(binary.NativeEndian.AppendUint32(nil, n)) }
	half := func(n uint16) uint32 {
		return uint32(binary.BigEndian.Uint16(binary.NativeEndian.AppendUint16(nil, n)))
	}
	const load, equals = unix.BPF_LD | unix.BPF_ABS, unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K

	filter := []unix.SockFilter{
		{Code: load | unix.BPF_W, K: 12}, // nlmsg_pid
		{Code: equals, K: word(port), Jt: 4},
		{Code: load | unix.BPF_H, K: 4}, // nlmsg_type
		{Code: equals, K: half(unix.RTM_NEWNEIGH), Jf: 3},
		{Code: load | unix.BPF_H, K: unix.SizeofNlMsghdr + 8}, // ndm_state
		{Code: equals, K: half(ownFloodState), Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K},               // drop
		{Code: unix.BPF_RET | unix.BPF_K, K: 1<<32 - 1}, // keep the whole message
	}

	return s.control(func(fd int) error {
		program := &unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
		return unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, program)
	})
}

// echoes recognizes the events of our own writes by their content. That is needed for forwarding entries and deleted
// neighbors, whose events do not name the socket that caused them.
type echoes struct {
	mu            sync.Mutex
	subscriptions int
	expected      map[echoKey]Neighbor // the last write; zero: a deletion
}

// An echoKey identifies a neighbor by link and IP, or a forwarding entry by link and MAC address. An entry of a flood
// list also needs its IP.
type echoKey struct {
	ip   netip.Addr
	link int
	mac  [6]byte
}

func echoOf(n Neighbor, gone bool) (echoKey, Neighbor) {
	key := echoKey{link: n.Link, ip: n.IP}
	if n.Forwarding && !n.Floods() {
		key = echoKey{link: n.Link, mac: n.MAC}
	}
	if gone {
		return key, Neighbor{}
	}
	return key, n
}

// reset drops all expectations and adds to the number of subscriptions.
func (e *echoes) reset(readers int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.subscriptions += readers
	e.expected = nil
}

// expect records the events that writing these entries will cause.
func (e *echoes) expect(op Op, entries []Neighbor) {
	e.mu.Lock()
	defer e.mu.Unlock()

	if e.subscriptions == 0 || op == Append {
		return
	}
	for _, n := range entries {
		key, value := echoOf(n, op == Delete)
		if !n.Forwarding && op != Delete {
			delete(e.expected, key)
			continue
		}

		if e.expected == nil {
			e.expected = make(map[echoKey]Neighbor, len(entries))
		}
		e.expected[key] = value
	}
}

// take reports whether an event was expected. Any event ends the expectation for its entry.
func (e *echoes) take(n Neighbor, gone bool) bool {
	key, value := echoOf(n, gone)

	e.mu.Lock()
	defer e.mu.Unlock()

	want, ok := e.expected[key]
	delete(e.expected, key)
	if len(e.expected) == 0 {
		e.expected = nil // a map does not shrink
	}
	return ok && want == value
}

// repeatSize is the size of an event with only a MAC address. Before Linux 6.13 the kernel sends one after each event
// of a tunnel's forwarding entry.
const repeatSize = unix.SizeofNdMsg + unix.SizeofRtAttr + 8

// isEcho reports whether a message is the echo of one of our writes, or repeats another event.
func (e *echoes) isEcho(m nlmsg.Message) bool {
	var n Neighbor
	gone := m.Kind == unix.RTM_DELNEIGH
	isNeighbor := gone || m.Kind == unix.RTM_NEWNEIGH
	if !isNeighbor || !n.decode(m.Data) {
		return false
	}

	repeated := n.Forwarding && len(m.Data) == repeatSize
	return repeated || e.take(n, gone)
}
