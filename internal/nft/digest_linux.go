package nft

import (
	"crypto/sha256"
	"encoding/binary"

	"golang.org/x/sys/unix"
)

// digestOf returns the digest of a list of expressions. A request and the kernel's dump of its rule have the same digest, although
// the kernel reorders attributes, renumbers registers and adds defaults. Only the attributes of [attributesOf] count, so an attribute
// that a later kernel adds does not look like a change.
func digestOf(list []byte) digest {
	var all []byte
	add := func(value []byte) { all = append(binary.BigEndian.AppendUint32(all, uint32(len(value))), value...) }
	eachAttr(list, func(_ uint16, expression []byte) {
		name, attrs := find(expression, unix.NFTA_EXPR_NAME), find(expression, unix.NFTA_EXPR_DATA)
		add(name)
		known := attributesOf(text(name))
		for _, kind := range known.registers {
			var at []byte // an absent register differs from the verdict register, which has the number 0
			if register := find(attrs, kind); register != nil {
				at = []byte{byte(word(register))}
			}
			add(at)
		}
		for _, kind := range known.numbers {
			all = binary.BigEndian.AppendUint32(all, number(find(attrs, kind)))
		}
		for _, kind := range known.names {
			add(find(attrs, kind))
		}
		for _, kind := range known.constants {
			constant := find(attrs, kind)
			decided := find(constant, unix.NFTA_DATA_VERDICT)
			add(data(constant))
			add(find(decided, unix.NFTA_VERDICT_CODE))
			add(find(decided, unix.NFTA_VERDICT_CHAIN))
		}
	})
	return sha256.Sum256(all)
}

// attributes has the types of the attributes of an expression, by their encoding. An absent number is 0.
type attributes struct{ registers, numbers, names, constants []uint16 }

// attributesOf returns the attributes that determine the effect of an expression. Extend it before you write a rule with another
// expression: of an unknown expression only the name counts.
func attributesOf(expression string) attributes {
	switch expression {
	case "meta":
		return attributes{registers: []uint16{unix.NFTA_META_DREG, unix.NFTA_META_SREG}, numbers: []uint16{unix.NFTA_META_KEY}}
	case "ct":
		return attributes{registers: []uint16{unix.NFTA_CT_DREG, unix.NFTA_CT_SREG}, numbers: []uint16{unix.NFTA_CT_KEY}}
	case "payload":
		return attributes{
			registers: []uint16{unix.NFTA_PAYLOAD_DREG, unix.NFTA_PAYLOAD_SREG},
			numbers:   []uint16{unix.NFTA_PAYLOAD_BASE, unix.NFTA_PAYLOAD_OFFSET, unix.NFTA_PAYLOAD_LEN},
		}
	case "bitwise":
		return attributes{
			registers: []uint16{unix.NFTA_BITWISE_SREG, unix.NFTA_BITWISE_DREG},
			numbers:   []uint16{unix.NFTA_BITWISE_LEN, bitwiseOp},
			constants: []uint16{unix.NFTA_BITWISE_MASK, unix.NFTA_BITWISE_XOR},
		}
	case "cmp":
		return attributes{registers: []uint16{unix.NFTA_CMP_SREG}, numbers: []uint16{unix.NFTA_CMP_OP}, constants: []uint16{unix.NFTA_CMP_DATA}}
	case "lookup":
		return attributes{
			registers: []uint16{unix.NFTA_LOOKUP_SREG, unix.NFTA_LOOKUP_DREG},
			numbers:   []uint16{unix.NFTA_LOOKUP_FLAGS},
			names:     []uint16{unix.NFTA_LOOKUP_SET},
		}
	case "masq":
		return attributes{registers: []uint16{unix.NFTA_MASQ_REG_PROTO_MIN, unix.NFTA_MASQ_REG_PROTO_MAX}, numbers: []uint16{unix.NFTA_MASQ_FLAGS}}
	case "nat":
		return attributes{registers: []uint16{unix.NFTA_NAT_REG_ADDR_MIN, unix.NFTA_NAT_REG_PROTO_MIN}, numbers: []uint16{unix.NFTA_NAT_TYPE, unix.NFTA_NAT_FAMILY}}
	case "dynset":
		return attributes{registers: []uint16{unix.NFTA_DYNSET_SREG_KEY}, numbers: []uint16{unix.NFTA_DYNSET_OP}, names: []uint16{unix.NFTA_DYNSET_SET_NAME}}
	case "immediate":
		return attributes{registers: []uint16{unix.NFTA_IMMEDIATE_DREG}, constants: []uint16{unix.NFTA_IMMEDIATE_DATA}}
	}
	return attributes{}
}

func (l Line) sum() digest { return digestOf(l.encode()) }

// Has reports whether the rule has exactly these expressions, each encoded as in a request.
func (e Entry) Has(expressions [][]byte) bool {
	var list []byte
	for _, expression := range expressions {
		list = append(list, nest(unix.NFTA_LIST_ELEM, expression)...)
	}
	return digestOf(list) == digestOf(e.expressions)
}
