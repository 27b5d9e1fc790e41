package nft

import (
	"bytes"
	"encoding/binary"

	"golang.org/x/sys/unix"
)

// ctStateNew is the state of a new connection in nftables and the older iptables (linux/netfilter/nf_conntrack_common.h).
const ctStateNew = 1 << 3

// These are verdicts of linux/netfilter/nf_tables.h, in addition to the verdicts of netfilter.
const (
	nftJump   = -3
	nftGoto   = -4
	nftReturn = -5
)

// An evaluation runs the expressions of a rule for a packet, as the kernel does: they load values into registers and compare
// them.
type evaluation struct {
	step
	packet  Packet
	header  []byte     // of the network layer
	segment []byte     // of TCP
	words   [20][]byte // registers of four bytes; nil: unknown
	inSet   func(set string, key []byte) match
}

func newEvaluation(p Packet) *evaluation {
	e := &evaluation{packet: p, step: step{match: always}}
	e.header, e.segment = p.encode()
	return e
}

// encode returns the headers of IP and TCP. The ports do not belong to a service.
func (p Packet) encode() (header, segment []byte) {
	segment = []byte{0x9c, 0x40, 0x9c, 0x41, 0, 0, 0, 1, 0, 0, 0, 0, 0x50, 2, 0xff, 0xff, 0, 0, 0, 0}
	if p.Src.Is4() {
		header = []byte{0x45, 0, 0, 40, 0, 1, 0x40, 0, 63, unix.IPPROTO_TCP, 0, 0}
	} else {
		header = []byte{0x60, 0, 0, 0, 0, 20, unix.IPPROTO_TCP, 63}
	}
	return append(append(header, p.Src.AsSlice()...), p.Dst.AsSlice()...), segment
}

// expression runs one expression. An unknown expression may have any result.
func (e *evaluation) expression(element []byte) {
	var name string
	attrs := map[uint16][]byte{}
	eachAttr(element, func(kind uint16, value []byte) {
		switch kind {
		case unix.NFTA_EXPR_NAME:
			name = text(value)
		case unix.NFTA_EXPR_DATA:
			eachAttr(value, func(kind uint16, value []byte) { attrs[kind] = value })
		}
	})
	switch name {
	case "meta":
		e.load(attrs[unix.NFTA_META_DREG], e.meta(number(attrs[unix.NFTA_META_KEY])))
	case "ct":
		e.load(attrs[unix.NFTA_CT_DREG], connection(number(attrs[unix.NFTA_CT_KEY])))
	case "payload":
		e.load(attrs[unix.NFTA_PAYLOAD_DREG], e.payload(attrs))
	case "bitwise":
		e.bitwise(attrs)
	case "cmp":
		e.match = both(e.match, e.compare(attrs))
	case "lookup":
		e.match = both(e.match, e.lookup(attrs))
	case "match":
		e.match = both(e.match, extension(text(attrs[unix.NFTA_MATCH_NAME]), attrs[unix.NFTA_MATCH_INFO]))
	case "immediate":
		e.immediate(attrs)
	case "reject":
		e.verdict = drop
	case "target":
		e.verdict = target(text(attrs[unix.NFTA_TARGET_NAME]))
	case "counter", "log", "notrack", "last", "objref", "dynset":
	default:
		e.match = both(e.match, perhaps)
	}
}

func (e *evaluation) meta(key uint32) []byte {
	family, protocol := byte(unix.NFPROTO_IPV6), []byte{0x86, 0xdd}
	if e.packet.Src.Is4() {
		family, protocol = unix.NFPROTO_IPV4, []byte{8, 0}
	}
	name := func(s string) []byte { return append([]byte(s), make([]byte, unix.IFNAMSIZ-len(s))...) }
	return map[uint32][]byte{
		unix.NFT_META_IIFNAME: name(e.packet.In), unix.NFT_META_OIFNAME: name(e.packet.Out),
		unix.NFT_META_NFPROTO: {family}, unix.NFT_META_L4PROTO: {unix.IPPROTO_TCP},
		unix.NFT_META_PROTOCOL: protocol, unix.NFT_META_MARK: make([]byte, 4),
	}[key]
}

func connection(key uint32) []byte {
	return map[uint32][]byte{
		unix.NFT_CT_STATE: binary.NativeEndian.AppendUint32(nil, ctStateNew), unix.NFT_CT_STATUS: make([]byte, 4), unix.NFT_CT_MARK: make([]byte, 4),
	}[key]
}

func (e *evaluation) payload(attrs map[uint16][]byte) []byte {
	layer := map[uint32][]byte{unix.NFT_PAYLOAD_NETWORK_HEADER: e.header, unix.NFT_PAYLOAD_TRANSPORT_HEADER: e.segment}[number(attrs[unix.NFTA_PAYLOAD_BASE])]
	from := int(number(attrs[unix.NFTA_PAYLOAD_OFFSET]))
	to := from + int(number(attrs[unix.NFTA_PAYLOAD_LEN]))
	if to > len(layer) {
		return nil
	}
	return layer[from:to]
}

// word returns the index of the first word of a register: four registers of 16 bytes, and each word, have numbers.
func word(register []byte) int {
	n := int(number(register))
	if n > 4 {
		return n - 4
	}
	return 4 * n
}

// load sets a register; an unknown value is nil.
func (e *evaluation) load(register, value []byte) {
	at := word(register)
	if at == 0 {
		return // the expression sets a value of the packet, and does not read one
	}
	if value == nil {
		for i := at; i < min(at+4, len(e.words)); i++ {
			e.words[i] = nil
		}
		return
	}
	for ; len(value) > 0 && at < len(e.words); at++ {
		part := make([]byte, 4)
		value = value[copy(part, value):]
		e.words[at] = part
	}
}

// read returns length bytes from a register, nil if one of them is unknown.
func (e *evaluation) read(register []byte, length int) []byte {
	var value []byte
	for at := word(register); len(value) < length; at++ {
		if at >= len(e.words) || e.words[at] == nil {
			return nil
		}
		value = append(value, e.words[at]...)
	}
	return value[:length]
}

// bitwiseOp is NFTA_BITWISE_OP, which x/sys lacks; its value 0 is "mask, then xor".
const bitwiseOp = 6

func (e *evaluation) bitwise(attrs map[uint16][]byte) {
	value := bytes.Clone(e.read(attrs[unix.NFTA_BITWISE_SREG], int(number(attrs[unix.NFTA_BITWISE_LEN]))))
	mask, xor := data(attrs[unix.NFTA_BITWISE_MASK]), data(attrs[unix.NFTA_BITWISE_XOR])
	if number(attrs[bitwiseOp]) != 0 || len(mask) != len(value) || len(xor) != len(value) {
		value = nil
	}
	for i := range value {
		value[i] = value[i]&mask[i] ^ xor[i]
	}
	e.load(attrs[unix.NFTA_BITWISE_DREG], value)
}

// data returns the value in a nested attribute.
func data(nested []byte) (value []byte) {
	eachAttr(nested, func(kind uint16, v []byte) {
		if kind == unix.NFTA_DATA_VALUE {
			value = v
		}
	})
	return value
}

func (e *evaluation) compare(attrs map[uint16][]byte) match {
	with := data(attrs[unix.NFTA_CMP_DATA])
	value := e.read(attrs[unix.NFTA_CMP_SREG], len(with))
	if value == nil {
		return perhaps
	}
	order := bytes.Compare(value, with)
	return matches([]bool{order == 0, order != 0, order < 0, order <= 0, order > 0, order >= 0}[number(attrs[unix.NFTA_CMP_OP])%6])
}

// lookup searches sets, but not maps from values to verdicts.
func (e *evaluation) lookup(attrs map[uint16][]byte) match {
	if attrs[unix.NFTA_LOOKUP_DREG] != nil {
		e.verdict = accept
		return perhaps
	}
	// The key has the same length as the elements.
	var key []byte
	for length := 1; length <= 64; length++ {
		value := e.read(attrs[unix.NFTA_LOOKUP_SREG], length)
		if value == nil {
			break
		}
		key = value
	}
	found := e.inSet(text(attrs[unix.NFTA_LOOKUP_SET]), key)
	if number(attrs[unix.NFTA_LOOKUP_FLAGS])&unix.NFT_LOOKUP_F_INV != 0 {
		found = always - found
	}
	return found
}

func (e *evaluation) immediate(attrs map[uint16][]byte) {
	nested := attrs[unix.NFTA_IMMEDIATE_DATA]
	if number(attrs[unix.NFTA_IMMEDIATE_DREG]) != unix.NFT_REG_VERDICT {
		e.load(attrs[unix.NFTA_IMMEDIATE_DREG], data(nested))
		return
	}
	eachAttr(nested, func(kind uint16, value []byte) {
		if kind != unix.NFTA_DATA_VERDICT {
			return
		}
		eachAttr(value, func(kind uint16, value []byte) {
			switch kind {
			case unix.NFTA_VERDICT_CODE:
				e.decide(int32(number(value)))
			case unix.NFTA_VERDICT_CHAIN:
				e.chain = text(value)
			}
		})
	})
}

func (e *evaluation) decide(code int32) {
	switch code {
	case nfDrop:
		e.verdict = drop
	case nftReturn:
		e.verdict = back
	case nftJump, nftGoto:
		e.verdict, e.last = jump, code == nftGoto
	case nfAccept:
		e.verdict = accept
	default: // to a program, which may accept
		e.verdict, e.match = accept, both(e.match, perhaps)
	}
}

// target returns the verdict of an iptables extension.
func target(name string) verdict {
	if name == "REJECT" || name == "DROP" {
		return drop
	}
	return next
}

// extension returns the match of an iptables extension.
func extension(name string, info []byte) match {
	switch name {
	case "comment":
		return always
	case "conntrack":
		return conntrack(info)
	case "state":
		return matches(len(info) >= 4 && binary.NativeEndian.Uint32(info)&ctStateNew != 0)
	case "tcp": // ranges of ports, as in [Packet.encode]
		if len(info) >= 8 && (outside(40000, info) || outside(40001, info[4:])) {
			return never
		}
	case "mark", "connmark": // mark, mask, invert
		if len(info) < 9 {
			return perhaps
		}
		return matches((binary.NativeEndian.Uint32(info) == 0) != (info[8] != 0))
	}
	return perhaps
}

func outside(port uint16, bounds []byte) bool {
	return port < binary.NativeEndian.Uint16(bounds) || port > binary.NativeEndian.Uint16(bounds[2:])
}

// conntrack reads a struct xt_conntrack_mtinfo3 (linux/netfilter/xt_conntrack.h) that only compares the state.
func conntrack(info []byte) match {
	const (
		flagsAt = 8*16 + 4 + 4 + 2 + 4*2 // after addresses, times and ports
		state   = 1
	)
	if len(info) < flagsAt+6 || binary.NativeEndian.Uint16(info[flagsAt:]) != state {
		return perhaps
	}
	inverted := binary.NativeEndian.Uint16(info[flagsAt+2:])&state != 0
	return matches((binary.NativeEndian.Uint16(info[flagsAt+4:])&ctStateNew != 0) != inverted)
}
