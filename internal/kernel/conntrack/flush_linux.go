package conntrack

import (
	"crypto/rand"
	"encoding/binary"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// Flush deletes the entries in ns that match a filter by source address. A nil ns is the namespace of the calling
// thread.
//
// Since Linux 6.12, the kernel does that itself. Unlike a dump, it skips the empty buckets of its table, which makes it
// about 40 times as fast on a quiet node. On older kernels, Flush is [Delete].
func Flush(ns *netns.NS, filters ...Filter) error {
	if len(filters) == 0 {
		return nil
	}

	return withEntries(ns, func(socket nlmsg.Netfilter, count int) error {
		if len(filters) <= maxFilters && flushInKernel(socket, filters) {
			return nil
		}
		return deleteByDump(socket, count, matcherOf(filters), filters)
	})
}

// matcherOf returns a function that reports whether a flow matches any of the filters by source address.
func matcherOf(filters []Filter) func(Flow) bool {
	has := make(map[Filter]bool, len(filters))
	for _, f := range filters {
		has[f] = true
	}

	return func(f Flow) bool {
		return has[Filter{Src: f.Orig.Src.Addr()}] || has[Filter{Src: f.Reply.Src.Addr(), Reply: true}]
	}
}

// flushInKernel reports whether the kernel has deleted the entries that match the filters. An older kernel takes such a
// request for the incomplete tuple of one entry, and refuses it.
func flushInKernel(socket scanner, filters []Filter) bool {
	hasIPv6 := slices.ContainsFunc(filters, func(f Filter) bool { return f.Src.Is6() })
	if hasIPv6 && !comparesIPv6(socket) {
		return false
	}

	for _, f := range filters {
		if send(socket, conntrackDelete, 0, f.request()) != nil {
			return false
		}
	}
	return true
}

// comparesIPv6 reports whether it is safe to flush by an IPv6 address. Many kernels invert that comparison, and would
// delete the entries of all other addresses.
//
// It creates an entry that no real flow has, and checks that it survives a flush for another source. That flush is
// limited to the invalid port 0, so it does no harm on such a kernel either.
func comparesIPv6(socket scanner) bool {
	const timeout = 10 // seconds; for a process that is killed meanwhile

	// The address is random, so that no other process creates the same entry.
	discardOnly := netip.MustParseAddr("100::")
	random := discardOnly.As16()
	_, _ = rand.Read(random[8:]) // it never fails
	flow := Tuple{Src: netip.AddrPortFrom(netip.AddrFrom16(random), 0), Dst: netip.AddrPortFrom(discardOnly, 0)}
	back := Tuple{Src: flow.Dst, Dst: flow.Src}

	entry := func(attrs ...[]byte) nlmsg.Object {
		return nlmsg.Object{Family: unix.AF_INET6, Attrs: slices.Concat(attrs...)}
	}
	create := entry(flow.udp(ctaTupleOrig), back.udp(ctaTupleReply), nlmsg.Number(ctaTimeout, timeout))
	flush := entry(back.udp(ctaTupleOrig), filterBy(ctaTupleOrig, filterSource|filterProtocol|filterDestPort))
	if send(socket, conntrackNew, unix.NLM_F_CREATE|unix.NLM_F_EXCL, create) != nil {
		return false
	}

	flushed := send(socket, conntrackDelete, 0, flush) == nil
	survived := send(socket, conntrackDelete, 0, entry(flow.udp(ctaTupleOrig))) == nil
	return flushed && survived
}

// udp returns the tuple of a UDP flow as CTA_TUPLE_ORIG or CTA_TUPLE_REPLY.
func (t Tuple) udp(direction uint16) []byte {
	source := uint16(ctaSource4)
	if t.Src.Addr().Is6() {
		source = ctaSource6
	}

	port := func(kind uint16, end netip.AddrPort) []byte {
		return nlmsg.Bytes(kind, binary.BigEndian.AppendUint16(nil, end.Port()))
	}
	return nlmsg.Nest(direction,
		nlmsg.Nest(ctaTupleIP, nlmsg.Bytes(source, t.Src.Addr().AsSlice()), nlmsg.Bytes(source+1, t.Dst.Addr().AsSlice())),
		nlmsg.Nest(ctaTupleProto, nlmsg.Bytes(ctaProtoNum, []byte{unix.IPPROTO_UDP}),
			port(ctaSourcePort, t.Src), port(ctaDestPort, t.Dst)))
}

// send sends a request that has no answer but the acknowledgment.
func send(socket scanner, kind, flags uint16, request nlmsg.Object) error {
	return socket.Scan(kind, flags|unix.NLM_F_ACK, request, func(nlmsg.Object) {})
}
