package nft

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/maphash"
	"maps"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/netns"
)

// attempts is the maximum number of attempts to read a list that changes while it is read.
const attempts = 10

// errChanged means that the rule set changed during a dump (NLM_F_DUMP_INTR).
var errChanged = errors.New("changed while it was read")

// conn is a nfnetlink socket in one namespace.
type conn struct {
	fd  int
	seq uint32
	buf []byte // for answers

	received int // bytes
}

// message is one nftables message: the family of its nfgenmsg header and its attributes.
type message struct {
	family  byte
	payload []byte
	attrs   map[uint16][]byte
}

func (m message) text(kind uint16) string { return text(m.attrs[kind]) }

// dial opens the socket on a thread inside ns; the socket stays there. A nil ns is the namespace of the calling
// thread.
func dial(ns *netns.NS) (*conn, error) {
	c := &conn{buf: make([]byte, 1<<16)}
	open := func() (err error) {
		c.fd, err = unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.NETLINK_NETFILTER)
		return err
	}
	enter := func(open func() error) error { return open() }
	if ns != nil {
		enter = ns.Do
	}
	err := enter(open)
	if errors.Is(err, unix.EPROTONOSUPPORT) {
		err = fmt.Errorf("kernel without nfnetlink: %w", errors.ErrUnsupported)
	}
	return c, err
}

func (c *conn) close() { _ = unix.Close(c.fd) }

// dump requests a list; request may restrict it. A commit to any table marks a dump as interrupted, so a long list beside a busy
// program is never unmarked: dump also accepts a list that it has read twice in a row.
func (c *conn) dump(kind uint16, request *message) ([]message, error) {
	if request == nil {
		request = &message{family: unix.NFPROTO_UNSPEC}
	}
	var last []message
	for attempt := range attempts {
		got, err := c.ask(kind, unix.NLM_F_DUMP, request)
		if errors.Is(err, errChanged) && attempt > 0 && sameObjects(kind, got, last) {
			err = nil
		}
		if last = got; err == nil && kind == unix.NFT_MSG_GETSETELEM && repeats(got) {
			time.Sleep(time.Millisecond << attempt)
			continue
		}
		if !errors.Is(err, errChanged) && !errors.Is(err, unix.EINTR) {
			return got, err
		}
	}
	return nil, errChanged
}

// sameObjects reports whether two dumps are equal. Rules are compared by their handles, because they may have counters.
func sameObjects(kind uint16, a, b []message) bool {
	return slices.EqualFunc(a, b, func(a, b message) bool {
		if kind == unix.NFT_MSG_GETRULE {
			return bytes.Equal(a.attrs[unix.NFTA_RULE_HANDLE], b.attrs[unix.NFTA_RULE_HANDLE])
		}
		return maps.EqualFunc(a.attrs, b.attrs, bytes.Equal)
	})
}

// generation returns a number that each commit to any table of the namespace raises by one.
func (c *conn) generation() (uint32, error) {
	got, err := c.ask(unix.NFT_MSG_GETGEN, unix.NLM_F_ACK, &message{})
	if len(got) == 0 {
		return 0, cmp.Or(err, error(unix.EBADMSG))
	}
	return number(got[0].attrs[unix.NFTA_GEN_ID]), err
}

// repeats reports whether a list of elements has a key twice. The kernel resizes a hash table in the background; a dump
// during that time may repeat some elements and omit others, without NLM_F_DUMP_INTR.
func repeats(lists []message) bool {
	type identity struct {
		key, end uint64 // hashes: a collision only repeats the dump
		behind   bool
	}
	count, seed := countElements(lists), maphash.MakeSeed()
	seen := make(map[identity]struct{}, count)
	eachElement(lists, func(element []byte) {
		m := decodeMember(element)
		seen[identity{maphash.Bytes(seed, m.Key), maphash.Bytes(seed, m.End), m.Behind}] = struct{}{}
	})
	return len(seen) < count
}

// ask sends a request and returns the answers before the end of the dump or the acknowledgement.
func (c *conn) ask(kind, flags uint16, request *message) (all []message, err error) {
	err = c.each(kind, flags, request, func(m message) { all = append(all, m) })
	return all, err
}

// each is ask for answers that are too many to keep.
func (c *conn) each(kind, flags uint16, request *message, answer func(message)) error {
	return c.eachRaw(kind, flags, request, func(data []byte) { answer(decode(bytes.Clone(data))) })
}

// eachRaw is each without decoding. The data are valid only during the call.
func (c *conn) eachRaw(kind, flags uint16, request *message, answer func(data []byte)) error {
	c.seq++
	if err := unix.Sendto(c.fd, encode(kind, flags, c.seq, request), 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return err
	}
	var changed error
	for {
		n, _, err := unix.Recvfrom(c.fd, c.buf, 0)
		if err != nil {
			return err
		}
		c.received += n
		parsed, err := syscall.ParseNetlinkMessage(c.buf[:n])
		if err != nil {
			return err
		}
		for _, m := range parsed {
			if m.Header.Seq != c.seq {
				continue // the rest of a dump that failed
			}
			if m.Header.Flags&unix.NLM_F_DUMP_INTR != 0 {
				changed = errChanged
			}
			switch m.Header.Type {
			case unix.NLMSG_DONE:
				return changed
			case unix.NLMSG_ERROR:
				return errnoOf(m.Data)
			default:
				answer(m.Data)
			}
		}
	}
}

// errnoOf reads an nlmsgerr. nfnetlink returns EINVAL if no module serves a subsystem; the dumps of this package do
// not have another reason for EINVAL.
func errnoOf(data []byte) error {
	if len(data) < 4 {
		return unix.EBADMSG
	}
	switch errno := unix.Errno(-int32(binary.NativeEndian.Uint32(data))); errno {
	case 0:
		return nil
	case unix.EINVAL, unix.EOPNOTSUPP:
		return fmt.Errorf("kernel without nf_tables: %w", errors.ErrUnsupported)
	default:
		return errno
	}
}

// encode returns a nlmsghdr, a nfgenmsg and the attributes of the request. A kind without a subsystem belongs to
// nf_tables.
func encode(kind, flags uint16, seq uint32, request *message) []byte {
	b := binary.NativeEndian.AppendUint32(nil, uint32(unix.SizeofNlMsghdr+4+len(request.payload)))
	if kind < 1<<8 {
		kind |= unix.NFNL_SUBSYS_NFTABLES << 8
	}
	b = binary.NativeEndian.AppendUint16(b, kind)
	b = binary.NativeEndian.AppendUint16(b, unix.NLM_F_REQUEST|flags)
	b = binary.NativeEndian.AppendUint32(b, seq)
	b = binary.NativeEndian.AppendUint32(b, 0)
	b = append(b, request.family, unix.NFNETLINK_V0, 0, 0)
	return append(b, request.payload...)
}

func decode(data []byte) message {
	m := message{attrs: map[uint16][]byte{}}
	if len(data) < 4 {
		return m
	}
	m.family = data[0]
	eachAttr(data[4:], func(kind uint16, value []byte) { m.attrs[kind] = value })
	return m
}

// eachAttr calls fn for each attribute in b and stops at a malformed one.
func eachAttr(b []byte, fn func(kind uint16, value []byte)) {
	for len(b) >= unix.SizeofNlAttr {
		length := int(binary.NativeEndian.Uint16(b))
		if length < unix.SizeofNlAttr || length > len(b) {
			return
		}
		fn(binary.NativeEndian.Uint16(b[2:])&^(unix.NLA_F_NESTED|unix.NLA_F_NET_BYTEORDER), b[unix.SizeofNlAttr:length])
		b = b[min(aligned(length), len(b)):]
	}
}

// find returns an attribute in b, or nil.
func find(b []byte, kind uint16) (found []byte) {
	eachAttr(b, func(k uint16, value []byte) {
		if k == kind {
			found = value
		}
	})
	return found
}

func nest(kind uint16, attrs ...[]byte) []byte {
	return attrOf(kind|unix.NLA_F_NESTED, slices.Concat(attrs...))
}

func integer(kind uint16, n uint32) []byte {
	return attrOf(kind, binary.BigEndian.AppendUint32(nil, n))
}

// attr encodes a string attribute.
func attr(kind uint16, value string) []byte { return attrOf(kind, append([]byte(value), 0)) }

func attrOf(kind uint16, value []byte) []byte {
	length := unix.SizeofNlAttr + len(value)
	b := binary.NativeEndian.AppendUint16(make([]byte, 0, aligned(length)), uint16(length))
	b = binary.NativeEndian.AppendUint16(b, kind)
	b = append(b, value...)
	return append(b, make([]byte, aligned(length)-length)...)
}

func aligned(n int) int { return (n + 3) &^ 3 }

func text(b []byte) string { return string(bytes.TrimRight(b, "\x00")) }

// Flush deletes all nftables objects in ns, in one transaction, like an operator's "nft flush ruleset". It is for
// tests.
func Flush(ns *netns.NS) error {
	c, err := dial(ns)
	if err != nil {
		return fmt.Errorf("flush nftables: %w", err)
	}
	defer c.close()
	// A deletion without a table name deletes all tables.
	if err := c.transact(encode(unix.NFT_MSG_DELTABLE, 0, 0, &message{family: unix.NFPROTO_UNSPEC})); err != nil {
		return fmt.Errorf("flush nftables: %w", err)
	}
	return nil
}

// transact sends requests as one transaction and returns the first error. The kernel has queued all errors when the call returns.
func (c *conn) transact(requests []byte) error {
	batch := slices.Concat(control(unix.NFNL_MSG_BATCH_BEGIN), requests, control(unix.NFNL_MSG_BATCH_END))
	// The buffer must hold the whole transaction. In a user namespace, net.core.wmem_max limits it.
	if len(batch) > 128<<10 && unix.SetsockoptInt(c.fd, unix.SOL_SOCKET, unix.SO_SNDBUFFORCE, len(batch)) != nil {
		_ = unix.SetsockoptInt(c.fd, unix.SOL_SOCKET, unix.SO_SNDBUF, len(batch))
	}
	if err := unix.Sendto(c.fd, batch, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return err
	}
	var first, lost error
	for answer := make([]byte, unix.SizeofNlMsghdr+4); ; {
		_, _, err := unix.Recvfrom(c.fd, answer, unix.MSG_DONTWAIT)
		if errors.Is(err, unix.EAGAIN) {
			return cmp.Or(first, lost)
		}
		if errors.Is(err, unix.ENOBUFS) { // too many errors; the queued ones must not remain for the next transaction
			lost = err
			continue
		}
		if err != nil {
			return err
		}
		if errno := int32(binary.NativeEndian.Uint32(answer[unix.SizeofNlMsghdr:])); errno != 0 && first == nil {
			first = unix.Errno(-errno)
		}
	}
}

// control begins or ends a batch of nf_tables messages, which its nfgenmsg names.
func control(kind uint16) []byte {
	b := binary.NativeEndian.AppendUint32(nil, unix.SizeofNlMsghdr+4)
	b = binary.NativeEndian.AppendUint16(b, kind)
	b = binary.NativeEndian.AppendUint16(b, unix.NLM_F_REQUEST)
	b = binary.NativeEndian.AppendUint64(b, 0) // sequence number and port
	b = append(b, unix.AF_UNSPEC, unix.NFNETLINK_V0)
	return binary.BigEndian.AppendUint16(b, unix.NFNL_SUBSYS_NFTABLES)
}
