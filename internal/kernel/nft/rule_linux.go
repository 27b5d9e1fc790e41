package nft

import (
	"crypto/sha256"
	"encoding/binary"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// NewRule returns a rule. The comment has up to 127 bytes.
func NewRule(comment string, parts ...Expr) Rule {
	list := slices.Concat(parts...)
	return Rule{Comment: comment, expressions: list, digest: digestOf(nlmsg.Attrs(list))}
}

// DecodeRule decodes the kernel's rule message. The result shares memory with attrs.
func DecodeRule(attrs nlmsg.Attrs) Rule {
	list := attrs.Get(unix.NFTA_RULE_EXPRESSIONS)
	return Rule{
		Comment: commentOf(attrs.Get(unix.NFTA_RULE_USERDATA)),
		Chain:   attrs.Get(unix.NFTA_RULE_CHAIN).Text(),
		Handle:  number64(attrs.Get(unix.NFTA_RULE_HANDLE)),

		expressions: Expr(list),
		digest:      digestOf(list),
	}
}

// Verdict returns the verdict at the end of the rule; NFT_CONTINUE unless that is a constant.
func (r Rule) Verdict() (code int32, chain string) {
	var last nlmsg.Attrs
	for _, x := range nlmsg.Attrs(r.expressions).All() {
		last = x
	}

	if last.Get(unix.NFTA_EXPR_NAME).Text() != "immediate" {
		return unix.NFT_CONTINUE, ""
	}
	return DecodeVerdict(last.Get(unix.NFTA_EXPR_DATA, unix.NFTA_IMMEDIATE_DATA))
}

// JumpsTo reports whether the rule ends with a jump or a goto to the chain.
func (r Rule) JumpsTo(chain string) bool {
	_, to := r.Verdict()
	return to == chain
}

// DecodeVerdict returns the verdict in the data of an expression or of an element; NFT_CONTINUE for other data.
func DecodeVerdict(data nlmsg.Attrs) (code int32, chain string) {
	v := data.Get(unix.NFTA_DATA_VERDICT)
	if v == nil {
		return unix.NFT_CONTINUE, ""
	}
	return int32(v.Get(unix.NFTA_VERDICT_CODE).Number()), v.Get(unix.NFTA_VERDICT_CHAIN).Text()
}

// Packets returns the number of packets that the rule has counted.
func (r Rule) Packets() (n uint64) {
	for _, x := range nlmsg.Attrs(r.expressions).All() {
		if x.Get(unix.NFTA_EXPR_NAME).Text() == "counter" {
			n += number64(x.Get(unix.NFTA_EXPR_DATA, unix.NFTA_COUNTER_PACKETS))
		}
	}
	return n
}

// Uncounted returns the rule without its counters.
func (r Rule) Uncounted() Rule {
	var kept Expr
	for kind, x := range nlmsg.Attrs(r.expressions).All() {
		if x.Get(unix.NFTA_EXPR_NAME).Text() != "counter" {
			kept = append(kept, nlmsg.Nest(kind, x)...)
		}
	}
	return NewRule(r.Comment, kept)
}

// Word returns the index of a register's first 32-bit word. The kernel numbers the same storage in two ways: as four
// 16-byte registers (NFT_REG_1 to NFT_REG_4), and word by word (from NFT_REG32_00).
func Word(register nlmsg.Attrs) int {
	n := int(register.Number())
	if n > 4 {
		return n - 4
	}
	return 4 * n
}

// digestOf returns the digest of a list of expressions. The position of the nfproto match does not count, because
// nft(8) moves it when it restores a saved rule.
func digestOf(list nlmsg.Attrs) [sha256.Size]byte {
	var family, rest []byte
	loaded := false // the previous expression has loaded the family
	for _, x := range list.All() {
		name, attrs := x.Get(unix.NFTA_EXPR_NAME).Text(), x.Get(unix.NFTA_EXPR_DATA)
		loads := name == "meta" && attrs.Get(unix.NFTA_META_KEY).Number() == unix.NFT_META_NFPROTO
		compares := loaded && name == "cmp"
		if loads || compares {
			family = appendEffect(family, name, attrs)
		} else {
			rest = appendEffect(rest, name, attrs)
		}
		loaded = loads
	}
	return sha256.Sum256(append(family, rest...))
}

// appendEffect appends an expression in a form that is the same for a request and for the kernel's dump of it, although
// the kernel reorders attributes, renumbers registers and adds defaults. Only the attributes of [attributesOf] count,
// so an attribute that a later kernel adds does not look like a change.
func appendEffect(b []byte, name string, attrs nlmsg.Attrs) []byte {
	add := func(value []byte) { b = append(binary.BigEndian.AppendUint32(b, uint32(len(value))), value...) }
	add([]byte(name))

	known := attributesOf(name)
	for _, kind := range known.registers {
		var at []byte // an absent register differs from the verdict register, which has the number 0
		if register := attrs.Get(kind); register != nil {
			at = []byte{byte(Word(register))}
		}
		add(at)
	}
	for _, kind := range known.numbers {
		b = binary.BigEndian.AppendUint32(b, attrs.Get(kind).Number())
	}
	for _, kind := range known.natFlags {
		const implied = unix.NF_NAT_RANGE_MAP_IPS | unix.NF_NAT_RANGE_PROTO_SPECIFIED // the kernel adds these
		b = binary.BigEndian.AppendUint32(b, attrs.Get(kind).Number()&^implied)
	}
	for _, kind := range known.plain {
		add(attrs.Get(kind))
	}
	for _, kind := range known.constants {
		decided := attrs.Get(kind, unix.NFTA_DATA_VERDICT)
		add(attrs.Get(kind, unix.NFTA_DATA_VALUE))
		add(decided.Get(unix.NFTA_VERDICT_CODE))
		add(decided.Get(unix.NFTA_VERDICT_CHAIN))
	}
	return b
}

// attributes has the types of the attributes of an expression, by their encoding. An absent number is 0.
type attributes struct{ registers, numbers, natFlags, plain, constants []uint16 }

// BitwiseOp is NFTA_BITWISE_OP, which x/sys lacks; its value 0 is "mask, then xor".
const BitwiseOp = 6

// attributesOf returns the attributes that determine the effect of an expression. Extend it with each new [Expr]: of an
// unknown expression only the name counts.
func attributesOf(expression string) (a attributes) {
	switch expression {
	case "meta":
		a.registers = []uint16{unix.NFTA_META_DREG, unix.NFTA_META_SREG}
		a.numbers = []uint16{unix.NFTA_META_KEY}

	case "ct":
		a.registers = []uint16{unix.NFTA_CT_DREG, unix.NFTA_CT_SREG}
		a.numbers = []uint16{unix.NFTA_CT_KEY}
		a.plain = []uint16{unix.NFTA_CT_DIRECTION}

	case "fib":
		a.registers = []uint16{unix.NFTA_FIB_DREG}
		a.numbers = []uint16{unix.NFTA_FIB_RESULT, unix.NFTA_FIB_FLAGS}

	case "rt":
		a.registers = []uint16{unix.NFTA_RT_DREG}
		a.numbers = []uint16{unix.NFTA_RT_KEY}

	case "payload":
		a.registers = []uint16{unix.NFTA_PAYLOAD_DREG, unix.NFTA_PAYLOAD_SREG}
		a.numbers = []uint16{unix.NFTA_PAYLOAD_BASE, unix.NFTA_PAYLOAD_OFFSET, unix.NFTA_PAYLOAD_LEN}

	case "bitwise":
		a.registers = []uint16{unix.NFTA_BITWISE_SREG, unix.NFTA_BITWISE_DREG}
		a.numbers = []uint16{unix.NFTA_BITWISE_LEN, BitwiseOp}
		a.constants = []uint16{unix.NFTA_BITWISE_MASK, unix.NFTA_BITWISE_XOR}

	case "cmp":
		a.registers = []uint16{unix.NFTA_CMP_SREG}
		a.numbers = []uint16{unix.NFTA_CMP_OP}
		a.constants = []uint16{unix.NFTA_CMP_DATA}

	case "lookup":
		a.registers = []uint16{unix.NFTA_LOOKUP_SREG, unix.NFTA_LOOKUP_DREG}
		a.numbers = []uint16{unix.NFTA_LOOKUP_FLAGS}
		a.plain = []uint16{unix.NFTA_LOOKUP_SET}

	case "masq":
		a.registers = []uint16{unix.NFTA_MASQ_REG_PROTO_MIN, unix.NFTA_MASQ_REG_PROTO_MAX}
		a.numbers = []uint16{unix.NFTA_MASQ_FLAGS}

	case "nat":
		a.registers = []uint16{unix.NFTA_NAT_REG_ADDR_MIN, unix.NFTA_NAT_REG_PROTO_MIN}
		a.numbers = []uint16{unix.NFTA_NAT_TYPE, unix.NFTA_NAT_FAMILY}
		a.natFlags = []uint16{unix.NFTA_NAT_FLAGS}

	case "dynset":
		a.registers = []uint16{unix.NFTA_DYNSET_SREG_KEY}
		a.numbers = []uint16{unix.NFTA_DYNSET_OP}
		a.plain = []uint16{unix.NFTA_DYNSET_SET_NAME}

	case "objref":
		a.registers = []uint16{unix.NFTA_OBJREF_SET_SREG}
		a.numbers = []uint16{unix.NFTA_OBJREF_IMM_TYPE}
		a.plain = []uint16{unix.NFTA_OBJREF_SET_NAME, unix.NFTA_OBJREF_IMM_NAME}

	case "log":
		a.plain = []uint16{unix.NFTA_LOG_GROUP, unix.NFTA_LOG_PREFIX}

	case "immediate":
		a.registers = []uint16{unix.NFTA_IMMEDIATE_DREG}
		a.constants = []uint16{unix.NFTA_IMMEDIATE_DATA}
	}
	return a
}

// userData returns an entry of user data: type, length and value (libnftnl/udata.h).
func userData(kind byte, parts ...[]byte) []byte {
	value := slices.Concat(parts...)
	return append([]byte{kind, byte(len(value))}, value...)
}

// comment returns the user data of a rule or an element. In both a comment has type 0.
func comment(text string) []byte { return userData(0, []byte(text), []byte{0}) }

func commentOf(notes []byte) string {
	for len(notes) >= 2 && len(notes) >= 2+int(notes[1]) {
		value := notes[2 : 2+int(notes[1])]
		if notes[0] == 0 {
			return nlmsg.Attrs(value).Text()
		}
		notes = notes[2+len(value):]
	}
	return ""
}

func number64(value []byte) uint64 {
	if len(value) != 8 {
		return 0
	}
	return binary.BigEndian.Uint64(value)
}
