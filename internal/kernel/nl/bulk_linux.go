package nl

import (
	"errors"
	"fmt"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// perSend is the number of requests in one system call. The receive queue must have room for an error for each of them.
const perSend = 64

// Op is the kind of a write.
type Op string

// The kinds of writes.
const (
	Add    Op = "add"    // fails with [ErrExists] if the key exists
	Set    Op = "set"    // adds or replaces
	Append Op = "append" // It adds a permanent destination to a flood list. A [View] gets no event of that.
	Delete Op = "delete" // an absent object is not an error
)

// Bulk reads and writes large numbers of routes, neighbors and forwarding entries without an allocation per entry.
// It is safe for concurrent use, but a function that it calls must not use it.
type Bulk struct {
	*socket
	writes atomic.Uint64
	echoes echoes
}

// OpenBulk opens a network namespace.
func OpenBulk(ns *netns.NS) (*Bulk, error) {
	b := &Bulk{socket: newSocket()}
	if err := ns.Do(b.open); err != nil {
		b.Close()
		return nil, fmt.Errorf("open route netlink in %s: %w", ns.Path(), err)
	}
	return b, nil
}

// Writes returns the number of write requests so far, including refused ones.
func (b *Bulk) Writes() uint64 { return b.writes.Load() }

// dump passes the body of each entry to take, which must not keep it.
func (b *Bulk) dump(object string, kind uint16, request []byte, take func([]byte)) error {
	return dumpError(object, b.scan(kind, unix.NLM_F_DUMP, request, take))
}

// dumpError converts the result of a dump to an error of this package.
func dumpError(object string, err error) error {
	if errors.Is(err, nlmsg.ErrChanged) {
		err = ErrPartial
	}
	if err != nil && !absent(err) { // a missing table or link is empty
		return &Error{Op: "list", Object: object, Err: err}
	}
	return nil
}

// write sends n requests and returns the kernel's answer to each. kind is the RTM_NEW constant.
// Only the last request of a datagram asks for an acknowledgement: the kernel works in order and always reports errors.
func (b *Bulk) write(op Op, kind uint16, n int, encode func(out []byte, i int) []byte) []error {
	var flags uint16
	switch op {
	case Add:
		flags = unix.NLM_F_CREATE | unix.NLM_F_EXCL
	case Set:
		flags = unix.NLM_F_CREATE | unix.NLM_F_REPLACE
	case Append:
		flags = unix.NLM_F_CREATE | unix.NLM_F_APPEND
	case Delete:
		kind++ // each RTM_DEL constant follows its RTM_NEW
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
			b.sock.Queue(kind, flags|ack, func(out []byte) []byte { return encode(out, from+i) })
		}
		b.collect(part)
	}
	return errs
}

// collect sends the queued requests and stores their results. If answers are lost, all requests count as failed.
func (b *Bulk) collect(results []error) {
	first := b.sock.Seq - uint32(len(results)) + 1
	err := b.sock.Exchange(func(m nlmsg.Message) {
		if i := m.Seq - first; i < uint32(len(results)) && m.Final() {
			results[i] = m.Err()
		}
	})
	if err != nil {
		for i := range results {
			results[i] = err
		}
	}
}

// wrapErrors converts the kernel's answers to the errors of this package.
func wrapErrors[T fmt.Stringer](op Op, objects []T, errs []error) []error {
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
