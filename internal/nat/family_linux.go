package nat

import (
	"net/netip"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

// family has the values that differ between IPv4 and IPv6.
type family struct {
	name         string // in the names of sets
	proto        byte
	address      nftables.SetDatatype
	source, dest field
	multicast    netip.Prefix
	iptables     string // the tool
}

// families returns IPv4 and IPv6, in this order; familyOf returns the index of an address in it.
func families() []family {
	return []family{
		{"4", unix.NFPROTO_IPV4, nftables.TypeIPAddr, header(12, 4), header(16, 4), netip.MustParsePrefix("224.0.0.0/4"), "iptables"},
		{"6", unix.NFPROTO_IPV6, nftables.TypeIP6Addr, header(8, 16), header(24, 16), netip.MustParsePrefix("ff00::/8"), "ip6tables"},
	}
}

func familyOf(a netip.Addr) int {
	if a.Is4() {
		return 0
	}
	return 1
}

// only restricts a rule to packets of the family.
func (f family) only() []expr.Any {
	return []expr.Any{&expr.Meta{Key: expr.MetaKeyNFPROTO, Register: 1}, equal(f.proto)}
}

// to matches packets to a prefix of the family.
func (f family) to(prefix string) []expr.Any {
	p := netip.MustParsePrefix(prefix)
	first, last := bounds(p)
	for i := range last { // to a mask: the bits in which both ends of a prefix are equal
		last[i] = ^(first[i] ^ last[i])
	}
	return append(f.only(), f.dest.load(1),
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: f.address.Bytes, Mask: last, Xor: make([]byte, len(last))}, equal(first...))
}

// intervals returns the elements of a set for the prefixes of the family. A range up to the last address
// has no end element.
func (f family) intervals(prefixes ...netip.Prefix) []nftables.SetElement {
	var elements []nftables.SetElement
	for _, p := range prefixes {
		first, last := bounds(p)
		if len(first) != int(f.address.Bytes) {
			continue
		}
		elements = append(elements, nftables.SetElement{Key: first})
		if end, _ := netip.AddrFromSlice(last); end.Next().IsValid() {
			elements = append(elements, nftables.SetElement{Key: end.Next().AsSlice(), IntervalEnd: true})
		}
	}
	return elements
}

// bounds returns the first and the last address of a prefix.
func bounds(p netip.Prefix) (first, last []byte) {
	r := RangeOf(p)
	return r.First.AsSlice(), r.Last.AsSlice()
}

// A field is a value of a packet that is a part of a key.
type field struct {
	size uint32 // bytes
	load func(register uint32) expr.Any
}

// header is a field of the network header.
func header(offset, size uint32) field { return payload(expr.PayloadBaseNetworkHeader, offset, size) }

func payload(base expr.PayloadBase, offset, size uint32) field {
	return field{size, func(register uint32) expr.Any {
		return &expr.Payload{DestRegister: register, Base: base, Offset: offset, Len: size}
	}}
}

// in looks up a key of several fields. For a map, it also loads the value.
func in(set *nftables.Set, fields ...field) []expr.Any {
	register := uint32(unix.NFT_REG32_00)
	var exprs []expr.Any
	for _, f := range fields {
		exprs = append(exprs, f.load(register))
		register += (f.size + 3) / 4
	}
	lookup := &expr.Lookup{SourceRegister: unix.NFT_REG32_00, SetName: set.Name}
	if set.IsMap {
		lookup.DestRegister, lookup.IsDestRegSet = unix.NFT_REG32_00, true
	}
	return append(exprs, lookup)
}

func equal(value ...byte) expr.Any { return &expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: value} }

func decide(kind expr.VerdictKind) expr.Any { return &expr.Verdict{Kind: kind} }
