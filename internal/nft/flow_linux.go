package nft

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/netns"
)

// These are constants of linux/netfilter/nfnetlink_conntrack.h, and for the filter of net/netfilter/nf_internals.h in the
// kernel.
const (
	conntrackGet    = unix.NFNL_SUBSYS_CTNETLINK<<8 | 1
	conntrackDelete = unix.NFNL_SUBSYS_CTNETLINK<<8 | 2

	ctaTupleOrig  = 1
	ctaTupleReply = 2
	ctaID         = 12
	ctaZone       = 18
	ctaFilter     = 25

	ctaTupleIP    = 1
	ctaTupleProto = 2
	ctaProtoNum   = 1
	ctaSourcePort = 2
	ctaDestPort   = 3

	filterOrigFlags = 1
	filterProtoNum  = 1 << 3
)

// ForgetUDP deletes the connection tracking entries in ns of UDP packets to the destinations for which forget returns true.
// Otherwise the kernel continues to send their packets to the first destination, even after a change of the rules. A nil ns
// is the namespace of the calling thread.
func ForgetUDP(ns *netns.NS, forget func(dst netip.AddrPort) bool) error {
	c, err := dial(ns)
	if err != nil {
		return fmt.Errorf("read connection tracking: %w", err)
	}
	defer c.close()
	// Kernels before 5.8 list all protocols.
	request := attrOf(ctaTupleOrig|unix.NLA_F_NESTED, attrOf(ctaTupleProto|unix.NLA_F_NESTED, attrOf(ctaProtoNum, []byte{unix.IPPROTO_UDP})))
	request = append(request, attrOf(ctaFilter|unix.NLA_F_NESTED, attrOf(filterOrigFlags, binary.NativeEndian.AppendUint32(nil, filterProtoNum)))...)
	var flows []message
	for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
		got, err := c.dump(conntrackGet, &message{family: family, payload: request})
		if err != nil {
			return fmt.Errorf("read connection tracking: %w", err)
		}
		flows = append(flows, got...)
	}
	return c.forget(slices.DeleteFunc(flows, func(flow message) bool {
		protocol, _, dst := ends(flow.attrs[ctaTupleOrig])
		return protocol != unix.IPPROTO_UDP || !forget(dst)
	}))
}

// Forget deletes the connection tracking entries for which unwanted returns true, so that rules treat their next packets as new.
func (w *Writer) Forget(unwanted func(Flow) bool) error {
	var flows []message
	err := w.conn.each(conntrackGet, unix.NLM_F_DUMP, &message{family: unix.AF_UNSPEC}, func(flow message) {
		protocol, from, _ := ends(flow.attrs[ctaTupleOrig])
		if _, to, _ := ends(flow.attrs[ctaTupleReply]); unwanted(Flow{protocol, from.Addr(), to}) {
			flows = append(flows, flow)
		}
	})
	if err != nil {
		return fmt.Errorf("read connection tracking: %w", err)
	}
	return w.conn.forget(flows)
}

func (c *conn) forget(flows []message) error {
	var errs []error
	for _, flow := range flows {
		same := attrOf(ctaTupleOrig|unix.NLA_F_NESTED, flow.attrs[ctaTupleOrig])
		for _, kind := range []uint16{ctaID, ctaZone} {
			if value := flow.attrs[kind]; value != nil {
				same = append(same, attrOf(kind, value)...)
			}
		}
		if _, err := c.ask(conntrackDelete, unix.NLM_F_ACK, &message{family: flow.family, payload: same}); err != nil && !errors.Is(err, unix.ENOENT) {
			errs = append(errs, fmt.Errorf("delete from connection tracking: %w", err))
		}
	}
	return errors.Join(errs...)
}

// ends reads a tuple.
func ends(tuple []byte) (protocol byte, src, dst netip.AddrPort) {
	var addrs [2]netip.Addr
	var ports [2]uint16
	eachAttr(find(tuple, ctaTupleIP), func(of uint16, value []byte) {
		addrs[1-of%2], _ = netip.AddrFromSlice(value) // the attributes of sources have odd numbers
	})
	eachAttr(find(tuple, ctaTupleProto), func(of uint16, value []byte) {
		switch {
		case of == ctaProtoNum && len(value) == 1:
			protocol = value[0]
		case (of == ctaSourcePort || of == ctaDestPort) && len(value) == 2:
			ports[of-ctaSourcePort] = binary.BigEndian.Uint16(value)
		}
	})
	return protocol, netip.AddrPortFrom(addrs[0], ports[0]), netip.AddrPortFrom(addrs[1], ports[1])
}
