package nft

import (
	"bytes"
	"encoding/binary"
	"net"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// register is the first of the registers. Each condition loads its fields there.
const register = unix.NFT_REG32_00

// Is matches a field with a value.
func Is(f Field, value ...byte) Expr { return append(load(f), compare(unix.NFT_CMP_EQ, value)...) }

// IsNot matches a field with another value. Like each condition, it does not match a packet that ends before the field.
func IsNot(f Field, value ...byte) Expr { return append(load(f), compare(unix.NFT_CMP_NEQ, value)...) }

// AtLeast matches a field whose value is first or greater.
func AtLeast(f Field, first ...byte) Expr {
	return append(load(f), compare(unix.NFT_CMP_GTE, first)...)
}

// Between matches a field with a value from first to last.
func Between(f Field, first, last []byte) Expr {
	if bytes.Equal(first, last) {
		return Is(f, first...)
	}
	return append(AtLeast(f, first...), compare(unix.NFT_CMP_LTE, last)...)
}

// Within matches an address in a prefix, with a mask: the form that all versions of iptables-nft write and read.
func Within(address Field, p netip.Prefix) Expr {
	return Is(address.Prefix(p.Bits()), p.Masked().Addr().AsSlice()...)
}

// Begins matches an address with its first bytes: the form in which nft(8) writes a prefix of whole bytes.
func Begins(address Field, start ...byte) Expr {
	from := address.origin()
	from.size = uint32(len(start))
	return append(from.load(register), compare(unix.NFT_CMP_EQ, start)...)
}

// Has matches a [State], [Status] or [Mark] with any of the bits.
func Has(f Field, bits uint32) Expr { return testBits(f, bits, unix.NFT_CMP_NEQ) }

// Lacks is the opposite of [Has].
func Lacks(f Field, bits uint32) Expr { return testBits(f, bits, unix.NFT_CMP_EQ) }

// BitsAre matches a field that has a value after it is masked with the bits.
func BitsAre(f Field, bits, value []byte) Expr {
	return slices.Concat(load(f), mask(register, bits), compare(unix.NFT_CMP_EQ, value))
}

// BitsAreNot is the opposite of [BitsAre].
func BitsAreNot(f Field, bits, value []byte) Expr {
	return slices.Concat(load(f), mask(register, bits), compare(unix.NFT_CMP_NEQ, value))
}

// LacksSYN matches a TCP packet without that flag.
func LacksSYN() Expr {
	const syn = 1 << 1
	return slices.Concat(Is(Protocol, unix.IPPROTO_TCP),
		load(TCPFlags), mask(register, []byte{syn}), compare(unix.NFT_CMP_EQ, []byte{0}))
}

func testBits(f Field, bits, op uint32) Expr {
	kept := binary.NativeEndian.AppendUint32(nil, bits)
	return slices.Concat(load(f), mask(register, kept), compare(op, make([]byte, 4)))
}

// In matches if the fields are a key of the set.
func In(set string, fields ...Field) Expr { return lookup(set, fields, nil) }

// NotIn is the opposite of [In].
func NotIn(set string, fields ...Field) Expr {
	return lookup(set, fields, nlmsg.Number(unix.NFTA_LOOKUP_FLAGS, unix.NFT_LOOKUP_F_INV))
}

// VerdictMap jumps to the chain that a map has for the fields, if any.
func VerdictMap(set string, fields ...Field) Expr {
	return lookup(set, fields, nlmsg.Number(unix.NFTA_LOOKUP_DREG, unix.NFT_REG_VERDICT))
}

// DNAT translates the destination to the IP and port that a map has for the fields, if any.
func DNAT(family byte, set string, fields ...Field) Expr {
	// The lookup loads the port into the register after the IP.
	port := uint32(register + net.IPv6len/4)
	if family == unix.NFPROTO_IPV4 {
		port = register + net.IPv4len/4
	}
	return append(lookup(set, fields, nlmsg.Number(unix.NFTA_LOOKUP_DREG, register)),
		translate(unix.NFT_NAT_DNAT, family, nlmsg.Number(unix.NFTA_NAT_REG_PROTO_MIN, port))...)
}

// SNAT translates the source to an address of the family.
func SNAT(family byte, to netip.Addr) Expr { return snat(family, to, nil) }

// RandomSNAT is [SNAT] with a random port, so that connections of different clients do not race for the same one.
func RandomSNAT(family byte, to netip.Addr) Expr {
	return snat(family, to, nlmsg.Number(unix.NFTA_NAT_FLAGS, unix.NF_NAT_RANGE_PROTO_RANDOM_FULLY))
}

func snat(family byte, to netip.Addr, more []byte) Expr {
	address := immediate(register, nlmsg.Bytes(unix.NFTA_DATA_VALUE, to.AsSlice()))
	return append(address, translate(unix.NFT_NAT_SNAT, family, more)...)
}

// Masquerade translates the source to an address of the output interface.
func Masquerade() Expr { return expr("masq") }

// ClearMark clears bits of the packet's mark.
func ClearMark(bits uint32) Expr {
	store := expr("meta",
		nlmsg.Number(unix.NFTA_META_KEY, unix.NFT_META_MARK), nlmsg.Number(unix.NFTA_META_SREG, register))
	return slices.Concat(load(Mark), mask(register, binary.NativeEndian.AppendUint32(nil, ^bits)), store)
}

// Assign changes the [PacketType] or the [Priority] of the packet.
func Assign(f Field, value ...byte) Expr {
	store := expr("meta", nlmsg.Number(unix.NFTA_META_KEY, f.origin().key), nlmsg.Number(unix.NFTA_META_SREG, register))
	return append(immediate(register, nlmsg.Bytes(unix.NFTA_DATA_VALUE, value)), store...)
}

// Counter counts packets for [Rule.Packets].
func Counter() Expr { return expr("counter") }

// NoTrack exempts the packet from connection tracking.
func NoTrack() Expr { return expr("notrack") }

// Remember adds the fields to a set with a timeout, or renews their element. The rule ends here if the set is full.
func Remember(set string, fields ...Field) Expr { return remember(set, fields, nil) }

func remember(set string, fields []Field, more []byte) Expr {
	return append(load(fields...), expr("dynset", nlmsg.Text(unix.NFTA_DYNSET_SET_NAME, set),
		nlmsg.Number(unix.NFTA_DYNSET_SREG_KEY, register),
		nlmsg.Number(unix.NFTA_DYNSET_OP, unix.NFT_DYNSET_OP_UPDATE), more)...)
}

// These are the verdicts of linux/netfilter.h. nftables adds negative ones.
const (
	VerdictDrop   = 0
	VerdictAccept = 1
)

// Accept ends the base chain.
func Accept() Expr { return immediate(unix.NFT_REG_VERDICT, verdict(VerdictAccept, "")) }

// Drop drops the packet without an answer. It includes a [Counter], so that no rule loses packets without a trace.
func Drop() Expr {
	return append(Counter(), immediate(unix.NFT_REG_VERDICT, verdict(VerdictDrop, ""))...)
}

// Return continues in the calling chain, or applies the policy.
func Return() Expr { return immediate(unix.NFT_REG_VERDICT, verdict(unix.NFT_RETURN, "")) }

// Jump continues in another chain, and returns.
func Jump(chain string) Expr { return immediate(unix.NFT_REG_VERDICT, verdict(unix.NFT_JUMP, chain)) }

// Goto continues in another chain, and does not return.
func Goto(chain string) Expr { return immediate(unix.NFT_REG_VERDICT, verdict(unix.NFT_GOTO, chain)) }

func expr(name string, attrs ...[]byte) Expr {
	return nlmsg.Nest(unix.NFTA_LIST_ELEM,
		nlmsg.Text(unix.NFTA_EXPR_NAME, name), nlmsg.Nest(unix.NFTA_EXPR_DATA, attrs...))
}

func constant(kind uint16, value []byte) []byte {
	return nlmsg.Nest(kind, nlmsg.Bytes(unix.NFTA_DATA_VALUE, value))
}

func verdict(code int32, chain string) []byte {
	attrs := nlmsg.Number(unix.NFTA_VERDICT_CODE, uint32(code))
	if chain != "" {
		attrs = append(attrs, nlmsg.Text(unix.NFTA_VERDICT_CHAIN, chain)...)
	}
	return nlmsg.Nest(unix.NFTA_DATA_VERDICT, attrs)
}

func immediate(to uint32, data []byte) Expr {
	return expr("immediate", nlmsg.Number(unix.NFTA_IMMEDIATE_DREG, to), nlmsg.Nest(unix.NFTA_IMMEDIATE_DATA, data))
}

func compare(op uint32, with []byte) Expr {
	return expr("cmp", nlmsg.Number(unix.NFTA_CMP_SREG, register),
		nlmsg.Number(unix.NFTA_CMP_OP, op), constant(unix.NFTA_CMP_DATA, with))
}

func mask(at uint32, bits []byte) Expr {
	return expr("bitwise", nlmsg.Number(unix.NFTA_BITWISE_SREG, at), nlmsg.Number(unix.NFTA_BITWISE_DREG, at),
		nlmsg.Number(unix.NFTA_BITWISE_LEN, uint32(len(bits))),
		constant(unix.NFTA_BITWISE_MASK, bits), constant(unix.NFTA_BITWISE_XOR, make([]byte, len(bits))))
}

func lookup(set string, fields []Field, more []byte) Expr {
	return append(load(fields...),
		expr("lookup", nlmsg.Text(unix.NFTA_LOOKUP_SET, set), nlmsg.Number(unix.NFTA_LOOKUP_SREG, register), more)...)
}

func translate(kind uint32, family byte, more []byte) Expr {
	return expr("nat", nlmsg.Number(unix.NFTA_NAT_TYPE, kind), nlmsg.Number(unix.NFTA_NAT_FAMILY, uint32(family)),
		nlmsg.Number(unix.NFTA_NAT_REG_ADDR_MIN, register), more)
}

// load copies fields into adjacent registers.
func load(fields ...Field) (list Expr) {
	at := uint32(register)
	for _, f := range fields {
		from := f.origin()
		list = append(list, from.load(at)...)
		if bits := int(f>>fieldBits) - 1; bits >= 0 {
			list = append(list, mask(at, net.CIDRMask(bits, 8*int(from.size)))...)
		}
		at += uint32(f.Size() / 4)
	}
	return list
}

// metaInLinkKind is NFT_META_IIFKIND, which x/sys lacks.
const metaInLinkKind = 26

// An origin is the expression that reads a field. For "fib", offset has the flags that select the address.
type origin struct {
	name              string // "meta", "fib", "rt", "ct" or "payload"
	key, offset, size uint32 // for "payload", key selects the header; the others use key, and size for a prefix
}

func (f Field) origin() origin {
	const (
		frame     = unix.NFT_PAYLOAD_LL_HEADER
		network   = unix.NFT_PAYLOAD_NETWORK_HEADER
		transport = unix.NFT_PAYLOAD_TRANSPORT_HEADER

		reversePath = unix.NFTA_FIB_F_SADDR | unix.NFTA_FIB_F_IIF
	)

	return [...]origin{
		Family:          {name: "meta", key: unix.NFT_META_NFPROTO},
		Protocol:        {name: "meta", key: unix.NFT_META_L4PROTO},
		PacketType:      {name: "meta", key: unix.NFT_META_PKTTYPE},
		InLink:          {name: "meta", key: unix.NFT_META_IIFNAME},
		OutLink:         {name: "meta", key: unix.NFT_META_OIFNAME},
		InIndex:         {name: "meta", key: unix.NFT_META_IIF},
		InLinkType:      {name: "meta", key: unix.NFT_META_IIFTYPE},
		InLinkKind:      {name: "meta", key: metaInLinkKind},
		InGroup:         {name: "meta", key: unix.NFT_META_IIFGROUP},
		OutGroup:        {name: "meta", key: unix.NFT_META_OIFGROUP},
		Priority:        {name: "meta", key: unix.NFT_META_PRIORITY},
		EtherType:       {name: "meta", key: unix.NFT_META_PROTOCOL},
		Mark:            {name: "meta", key: unix.NFT_META_MARK},
		DestType:        {name: "fib", key: unix.NFT_FIB_RESULT_ADDRTYPE, offset: unix.NFTA_FIB_F_DADDR},
		SourceType:      {name: "fib", key: unix.NFT_FIB_RESULT_ADDRTYPE, offset: unix.NFTA_FIB_F_SADDR},
		ReverseLink:     {name: "fib", key: unix.NFT_FIB_RESULT_OIF, offset: reversePath},
		NextHop4:        {name: "rt", key: unix.NFT_RT_NEXTHOP4, size: net.IPv4len},
		NextHop6:        {name: "rt", key: unix.NFT_RT_NEXTHOP6, size: net.IPv6len},
		State:           {name: "ct", key: unix.NFT_CT_STATE},
		Status:          {name: "ct", key: unix.NFT_CT_STATUS},
		Direction:       {name: "ct", key: unix.NFT_CT_DIRECTION},
		TrackedProtocol: {name: "ct", key: unix.NFT_CT_PROTOCOL},
		OriginalPort:    {name: "ct", key: unix.NFT_CT_PROTO_DST},
		OriginalSource4: {name: "ct", key: unix.NFT_CT_SRC_IP},
		OriginalSource6: {name: "ct", key: unix.NFT_CT_SRC_IP6},
		OriginalDest4:   {name: "ct", key: unix.NFT_CT_DST_IP},
		OriginalDest6:   {name: "ct", key: unix.NFT_CT_DST_IP6},
		SourceMAC:       {"payload", frame, 6, 6},
		FrameType:       {"payload", frame, 12, 2},
		TaggedType:      {"payload", frame, 16, 2},
		ARPSender:       {"payload", network, 14, 4},
		Source4:         {"payload", network, 12, 4},
		Dest4:           {"payload", network, 16, 4},
		Source6:         {"payload", network, 8, 16},
		Dest6:           {"payload", network, 24, 16},
		HopLimit:        {"payload", network, 7, 1},
		Fragment4:       {"payload", network, 6, 2},
		Protocol4:       {"payload", network, 9, 1},
		NextHeader:      {"payload", network, 6, 1},
		SourcePort:      {"payload", transport, 0, 2},
		Port:            {"payload", transport, 2, 2},
		TCPFlags:        {"payload", transport, 13, 1},
		UDPLength:       {"payload", transport, 4, 2},
		VNI:             {"payload", transport, 12, 3},
		VNIWord:         {"payload", transport, 12, 4},
		ICMPType:        {"payload", transport, 0, 1},
		Target6:         {"payload", transport, 8, 16},
		Target6Prefix:   {"payload", transport, 8, 2},
	}[f&(1<<fieldBits-1)]
}

// load encodes the expression, with to as its destination register.
func (o origin) load(to uint32) Expr {
	ofTuple := slices.Contains([]uint32{
		unix.NFT_CT_PROTO_DST, unix.NFT_CT_SRC_IP, unix.NFT_CT_SRC_IP6, unix.NFT_CT_DST_IP, unix.NFT_CT_DST_IP6,
	}, o.key)

	var more []byte
	switch {
	case o.name == "payload":
		more = append(nlmsg.Number(unix.NFTA_PAYLOAD_OFFSET, o.offset), nlmsg.Number(unix.NFTA_PAYLOAD_LEN, o.size)...)
	case o.name == "fib":
		more = nlmsg.Number(unix.NFTA_FIB_FLAGS, o.offset)
	case o.name == "ct" && ofTuple:
		more = nlmsg.Bytes(unix.NFTA_CT_DIRECTION, []byte{0}) // original
	}

	// The payload, fib, rt and ct expressions number their first two attributes like meta.
	return expr(o.name, nlmsg.Number(unix.NFTA_META_DREG, to), nlmsg.Number(unix.NFTA_META_KEY, o.key), more)
}
