package conntrack

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// These are constants of linux/netfilter/nfnetlink_conntrack.h and nf_conntrack_common.h.
const (
	conntrackGet    = unix.NFNL_SUBSYS_CTNETLINK<<8 | 1
	conntrackDelete = unix.NFNL_SUBSYS_CTNETLINK<<8 | 2
	conntrackStats  = unix.NFNL_SUBSYS_CTNETLINK<<8 | 5

	ctaTupleOrig  = 1
	ctaTupleReply = 2
	ctaStatus     = 3
	ctaID         = 12
	ctaZone       = 18

	ctaTupleIP    = 1
	ctaTupleProto = 2
	ctaProtoNum   = 1
	ctaSourcePort = 2
	ctaDestPort   = 3

	ctaEntries = 1
	seenReply  = 1 << 1
)

// Delete deletes the connection tracking entries in ns for which unwanted returns true, so that rules treat their
// next packets as new. Otherwise the kernel translates these like the first packet, even after a change of the rules.
// A nil ns is the namespace of the calling thread. Its cost grows with the connections of the host, but is small for a
// namespace without any.
func Delete(ns *netns.NS, unwanted func(Flow) bool) error {
	socket, err := nlmsg.OpenNetfilter(ns)
	if err != nil {
		return fmt.Errorf("read connection tracking: %w", err)
	}
	defer socket.Close()

	if tracksNothing(socket) {
		return nil
	}

	// The kernel's filters would not help: each dump walks the whole hash table, and a filter has only one address.
	var entries []nlmsg.Object
	err = socket.Scan(conntrackGet, unix.NLM_F_DUMP, nlmsg.Object{Family: unix.AF_UNSPEC}, func(entry nlmsg.Object) {
		if unwanted(flowOf(entry.Attrs)) {
			entries = append(entries, identity(entry))
		}
	})
	if err != nil {
		return fmt.Errorf("read connection tracking: %w", err)
	}

	var errs []error
	for _, entry := range entries {
		if _, err := socket.List(conntrackDelete, unix.NLM_F_ACK, entry); err != nil && !errors.Is(err, unix.ENOENT) {
			errs = append(errs, fmt.Errorf("delete from connection tracking: %w", err))
		}
	}
	return errors.Join(errs...)
}

// tracksNothing reports whether the namespace is known to have no conntrack entries.
func tracksNothing(socket nlmsg.Netfilter) bool {
	got, err := socket.List(conntrackStats, unix.NLM_F_ACK, nlmsg.Object{})
	return err == nil && len(got) == 1 && got[0].Get(ctaEntries) != nil && got[0].Get(ctaEntries).Number() == 0
}

// identity returns a copy of the attributes that select an entry.
func identity(entry nlmsg.Object) nlmsg.Object {
	same := nlmsg.Nest(ctaTupleOrig, entry.Get(ctaTupleOrig))
	for _, kind := range []uint16{ctaID, ctaZone} {
		if value := entry.Get(kind); value != nil {
			same = nlmsg.Put(same, kind, value)
		}
	}
	return nlmsg.Object{Family: entry.Family, Attrs: same}
}

func flowOf(entry nlmsg.Attrs) (f Flow) {
	f.Protocol, f.Orig = tupleOf(entry.Get(ctaTupleOrig))
	_, f.Reply = tupleOf(entry.Get(ctaTupleReply))
	f.Replied = entry.Get(ctaStatus).Number()&seenReply != 0
	f.From, f.To = f.Orig.Src.Addr(), f.Reply.Src
	return f
}

// tupleOf decodes the value of CTA_TUPLE_ORIG or CTA_TUPLE_REPLY.
func tupleOf(tuple nlmsg.Attrs) (protocol byte, _ Tuple) {
	var addrs [2]netip.Addr
	var ports [2]uint16
	for of, value := range tuple.Get(ctaTupleIP).All() {
		addrs[1-of%2], _ = netip.AddrFromSlice(value) // the attributes of sources have odd numbers
	}

	for of, value := range tuple.Get(ctaTupleProto).All() {
		switch {
		case of == ctaProtoNum && len(value) == 1:
			protocol = value[0]
		case (of == ctaSourcePort || of == ctaDestPort) && len(value) == 2:
			ports[of-ctaSourcePort] = binary.BigEndian.Uint16(value)
		}
	}

	return protocol, Tuple{Src: netip.AddrPortFrom(addrs[0], ports[0]), Dst: netip.AddrPortFrom(addrs[1], ports[1])}
}
