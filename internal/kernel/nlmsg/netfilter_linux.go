package nlmsg

import (
	"bytes"
	"errors"
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
)

// Netfilter is a socket of nfnetlink, which carries nftables and connection tracking.
type Netfilter struct{ *Socket }

// An Object is the body of an nfnetlink message.
type Object struct {
	Family byte
	Attrs
}

// Append appends the object with its struct nfgenmsg.
func (o Object) Append(b []byte) []byte {
	return append(append(b, o.Family, unix.NFNETLINK_V0, 0, 0), o.Attrs...)
}

// OpenNetfilter opens a socket in ns; nil is the namespace of the calling thread. For a kernel without nfnetlink the
// error matches [errors.ErrUnsupported].
func OpenNetfilter(ns *netns.NS) (n Netfilter, err error) {
	n.Socket = NewSocket()
	if open := func() error { return n.Open(unix.NETLINK_NETFILTER) }; ns == nil {
		err = open()
	} else {
		err = ns.Do(open)
	}
	if err != nil {
		n.Close()
	}

	if errors.Is(err, unix.EPROTONOSUPPORT) {
		err = fmt.Errorf("kernel without nfnetlink: %w", errors.ErrUnsupported)
	}
	return n, err
}

// Scan is [Socket.Ask] for a request that reads or deletes. If the kernel lacks the subsystem, the error matches
// [errors.ErrUnsupported]: nfnetlink then returns EINVAL, which has no other cause in such requests.
func (n Netfilter) Scan(kind, flags uint16, request Object, take func(Object)) error {
	err := n.Ask(kind, flags, request.Append(nil), func(body []byte) {
		if len(body) >= 4 { // struct nfgenmsg
			take(Object{Family: body[0], Attrs: body[4:]})
		}
	})

	if errors.Is(err, unix.EINVAL) || errors.Is(err, unix.EOPNOTSUPP) {
		module := "nf_tables"
		if kind>>8 == unix.NFNL_SUBSYS_CTNETLINK {
			module = "nf_conntrack_netlink"
		}
		return fmt.Errorf("kernel without %s: %w", module, errors.ErrUnsupported)
	}
	return err
}

// List is [Netfilter.Scan] for answers that are few enough to keep.
func (n Netfilter) List(kind, flags uint16, request Object) (all []Object, err error) {
	err = n.Scan(kind, flags, request, func(o Object) { all = append(all, Object{o.Family, bytes.Clone(o.Attrs)}) })
	return all, err
}
