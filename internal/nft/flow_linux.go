package nft

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/netns"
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

// Forget deletes the connection tracking entries in ns for which unwanted returns true, so that rules treat their next packets as
// new. Otherwise the kernel translates these like the first packet, even after a change of the rules. A nil ns is the namespace of the
// calling thread. Its cost grows with the connections of the host, but is small for a namespace without any.
func Forget(ns *netns.NS, unwanted func(Flow) bool) error {
	c, err := dial(ns)
	if err != nil {
		return fmt.Errorf("read connection tracking: %w", err)
	}
	defer c.close()
	return c.forgetFlows(unwanted)
}

// Forget is the function [Forget] in the namespace of the writer.
func (w *Writer) Forget(unwanted func(Flow) bool) error { return w.conn.forgetFlows(unwanted) }

// forgetFlows does not use the kernel's filters: each dump walks the whole hash table, and a filter has only one address.
func (c *conn) forgetFlows(unwanted func(Flow) bool) error {
	if c.tracksNothing() {
		return nil
	}
	var flows []message
	err := c.eachRaw(conntrackGet, unix.NLM_F_DUMP, &message{family: unix.AF_UNSPEC}, func(data []byte) {
		if len(data) > 4 && unwanted(flowOf(data[4:])) {
			flows = append(flows, decode(bytes.Clone(data)))
		}
	})
	if err != nil {
		return fmt.Errorf("read connection tracking: %w", err)
	}
	return c.forget(flows)
}

// tracksNothing reports whether the namespace certainly has no entries.
func (c *conn) tracksNothing() bool {
	got, err := c.ask(conntrackStats, unix.NLM_F_ACK, &message{})
	return err == nil && len(got) == 1 && got[0].attrs[ctaEntries] != nil && number(got[0].attrs[ctaEntries]) == 0
}

func flowOf(attrs []byte) (f Flow) {
	eachAttr(attrs, func(kind uint16, value []byte) {
		switch kind {
		case ctaTupleOrig:
			f.Protocol, f.Orig.Src, f.Orig.Dst = ends(value)
		case ctaTupleReply:
			_, f.Reply.Src, f.Reply.Dst = ends(value)
		case ctaStatus:
			f.Replied = number(value)&seenReply != 0
		}
	})
	f.From, f.To = f.Orig.Src.Addr(), f.Reply.Src
	return f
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
