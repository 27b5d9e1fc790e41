package conntrack

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"slices"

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
	ctaFilter     = 25

	ctaTupleIP    = 1
	ctaTupleProto = 2
	ctaSource4    = 1
	ctaSource6    = 3
	ctaProtoNum   = 1
	ctaSourcePort = 2
	ctaDestPort   = 3

	ctaEntries = 1
	seenReply  = 1 << 1

	filterSource   = 1 << 0
	filterProtocol = 1 << 3
	filterDestPort = 1 << 5
)

// Each filter needs a dump of its own, for which the kernel walks its whole hash table. Even an empty table costs as
// much as reading entriesPerDump entries, and more than maxFilters walks of a full one cost as much as reading it.
const (
	entriesPerDump = 1000
	maxFilters     = 6
)

// Delete deletes the connection tracking entries in ns for which unwanted returns true, so that rules treat their
// next packets as new. Otherwise the kernel translates these like the first packet, even after a change of the rules.
// A nil ns is the namespace of the calling thread.
//
// If there are filters, each unwanted flow must match one of them. They only save time: unwanted may see other flows
// too, and a flow twice.
func Delete(ns *netns.NS, unwanted func(Flow) bool, filters ...Filter) error {
	return withEntries(ns, func(socket nlmsg.Netfilter, count int) error {
		return deleteByDump(socket, count, unwanted, filters)
	})
}

// withEntries calls do unless ns is known to have no entries. count is their number, or 0 if that is unknown.
func withEntries(ns *netns.NS, do func(socket nlmsg.Netfilter, count int) error) error {
	socket, err := nlmsg.OpenNetfilter(ns)
	if err != nil {
		return fmt.Errorf("read connection tracking: %w", err)
	}
	defer socket.Close()

	count, known := countEntries(socket)
	if known && count == 0 {
		return nil
	}
	return do(socket, count)
}

func deleteByDump(socket nlmsg.Netfilter, count int, unwanted func(Flow) bool, filters []Filter) error {
	var entries []nlmsg.Object
	check := func(entry nlmsg.Object) {
		if unwanted(flowOf(entry.Attrs)) {
			entries = append(entries, identity(entry))
		}
	}

	worthwhile := len(filters) > 0 && len(filters) <= min(count/entriesPerDump, maxFilters)
	if !worthwhile || !scanFiltered(socket, filters, check) {
		if err := socket.Scan(conntrackGet, unix.NLM_F_DUMP, nlmsg.Object{Family: unix.AF_UNSPEC}, check); err != nil {
			return fmt.Errorf("read connection tracking: %w", err)
		}
	}

	var errs []error
	for _, entry := range entries {
		if err := send(socket, conntrackDelete, 0, entry); err != nil && !errors.Is(err, unix.ENOENT) {
			errs = append(errs, fmt.Errorf("delete from connection tracking: %w", err))
		}
	}
	return errors.Join(errs...)
}

// countEntries returns the number of conntrack entries in the namespace.
func countEntries(socket nlmsg.Netfilter) (count int, known bool) {
	got, err := socket.List(conntrackStats, unix.NLM_F_ACK, nlmsg.Object{})
	if err != nil || len(got) != 1 || got[0].Get(ctaEntries) == nil {
		return 0, false
	}
	return int(got[0].Get(ctaEntries).Number()), true
}

// A scanner is a [nlmsg.Netfilter]; tests imitate other kernels.
type scanner interface {
	Scan(kind, flags uint16, request nlmsg.Object, take func(nlmsg.Object)) error
}

// scanFiltered passes at least the entries that match a filter to take, and reports whether it could. Two kernel bugs
// make a filter miss entries without an error. Their fixes are backported, so we probe instead of comparing versions.
func scanFiltered(socket scanner, filters []Filter, take func(nlmsg.Object)) bool {
	dump := func(request nlmsg.Object, take func(nlmsg.Object)) bool {
		return socket.Scan(conntrackGet, unix.NLM_F_DUMP, request, take) == nil
	}

	// Some kernels before 5.16 do not parse the reply tuple, and so they accept an invalid one.
	ofReplies := func(f Filter) bool { return f.Reply }
	if slices.ContainsFunc(filters, ofReplies) && dump(Filter{Reply: true}.request(), take) {
		return false
	}

	// Many kernels invert the comparison of IPv6 addresses. Asked for a multicast source, they send all IPv6 entries.
	byIPv6 := func(f Filter) bool { return f.Protocol == 0 && f.Src.Is6() }
	nobody := Filter{Src: netip.IPv6LinkLocalAllNodes()}
	inverted := false
	probe := func(entry nlmsg.Object) {
		inverted = inverted || flowOf(entry.Attrs).From != nobody.Src
		take(entry)
	}
	if slices.ContainsFunc(filters, byIPv6) && !dump(nobody.request(), probe) {
		return false
	}

	for _, f := range filters {
		done := inverted && f.Src.Is6()
		if !done && !dump(f.request(), take) {
			return false
		}
	}
	return true
}

// request returns the body of a request that dumps or flushes the matching entries.
func (f Filter) request() nlmsg.Object {
	family, source := byte(unix.AF_INET), uint16(ctaSource4)
	if f.Src.Is6() {
		family, source = unix.AF_INET6, ctaSource6
	}

	fields := uint32(filterSource)
	tuple := nlmsg.Nest(ctaTupleIP, nlmsg.Bytes(source, f.Src.AsSlice()))
	if f.Protocol != 0 {
		fields = filterProtocol | filterDestPort
		tuple = nlmsg.Nest(ctaTupleProto, nlmsg.Bytes(ctaProtoNum, []byte{f.Protocol}),
			nlmsg.Bytes(ctaDestPort, binary.BigEndian.AppendUint16(nil, f.DstPort)))
	}

	direction := uint16(ctaTupleOrig) // CTA_FILTER numbers the directions alike
	if f.Reply {
		direction = ctaTupleReply
	}
	return nlmsg.Object{Family: family, Attrs: append(nlmsg.Nest(direction, tuple), filterBy(direction, fields)...)}
}

// filterBy returns the attribute that makes these fields of a request's tuple a filter.
func filterBy(direction uint16, fields uint32) []byte {
	return nlmsg.Nest(ctaFilter, nlmsg.Bytes(direction, binary.NativeEndian.AppendUint32(nil, fields)))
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
