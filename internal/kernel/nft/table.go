package nft

import (
	"cmp"
	"crypto/sha256"
	"maps"
	"slices"
	"time"
)

// A Table is the whole content of a table.
type Table struct {
	Active bool // the table exists and is not dormant
	Chains map[string]Chain
	Sets   map[string]Set

	Counters map[string]bool // the names; an update keeps the values, which [Conn.Counters] reads
}

// Equal reports whether an update from one table to the other would be empty.
func (t Table) Equal(o Table) bool {
	return t.Active == o.Active && maps.Equal(t.Counters, o.Counters) &&
		maps.EqualFunc(t.Chains, o.Chains, Chain.equal) && maps.EqualFunc(t.Sets, o.Sets, Set.equal)
}

// A Chain is a list of rules.
type Chain struct {
	Hook  Hook // zero for a regular chain, which other chains jump to
	Rules []Rule
	Drops bool // the policy is drop; only read, because chains are always written with policy accept
}

func (c Chain) equal(o Chain) bool {
	return c.Hook == o.Hook && c.Drops == o.Drops && slices.EqualFunc(c.Rules, o.Rules, Rule.Equal)
}

// A Hook is the place of a base chain in the path of packets.
type Hook struct {
	Type     string
	At       int
	Priority int32
}

// These are the values of Hook.At (linux/netfilter.h).
const (
	Prerouting = iota
	Input
	Forward
	Output
	Postrouting
)

// Filter returns a hook of the type filter.
func Filter(at int, priority int32) Hook { return Hook{"filter", at, priority} }

// NAT returns a hook of the type nat.
func NAT(at int, priority int32) Hook { return Hook{"nat", at, priority} }

// A Rule is a list of expressions with a comment.
type Rule struct {
	Comment string
	Chain   string // only read
	Handle  uint64 // only read

	expressions Expr // a rule from [Conn.Read] lacks them, and cannot be written
	digest      [sha256.Size]byte
}

// Equal reports whether two rules have the same comment and the same expressions. A rule equals the kernel's dump of
// it.
func (r Rule) Equal(o Rule) bool { return r.Comment == o.Comment && r.digest == o.digest }

// An Expr is a part of a rule: one or more expressions in the kernel's format. Its concatenation with another one is an
// Expr, too.
type Expr []byte

// A Field is a value of a packet.
type Field int

// These are the fields. A rule must check Family or EtherType before an address, Protocol before a part of the
// transport header, and InLinkType before SourceMAC outside of the family bridge.
const (
	Family Field = iota
	Protocol
	PacketType
	InLink     // the name, see [LinkName]
	OutLink    // likewise
	InIndex    // four bytes; 0 for a packet of the host itself, and after routing for all packets before Linux 5.5
	InLinkType // two bytes in host byte order
	InLinkKind // such as "bridge", padded like a name
	InGroup    // of the input interface: four bytes in host byte order
	OutGroup   // likewise, of the output interface
	EtherType
	Mark
	Priority    // the packet's class for tc: four bytes in host byte order
	DestType    // the type of the route to the destination: four bytes in host byte order
	SourceType  // likewise, of the route to the source
	ReverseLink // the index of the input interface if the route to the source leads through it, otherwise 0
	NextHop4    // of the packet's route; no condition on it matches a packet that has not been routed
	NextHop6    // likewise

	State     // of connection tracking
	Status    // likewise
	Direction // likewise: 1 for a reply
	TrackedProtocol
	OriginalPort    // the destination port before DNAT
	OriginalSource4 // the client's IP before SNAT
	OriginalSource6 // likewise
	OriginalDest4   // the destination before DNAT
	OriginalDest6   // likewise

	SourceMAC
	FrameType  // in the header of the frame; unlike EtherType, it does not skip VLAN tags
	TaggedType // what follows the first VLAN tag
	ARPSender
	Source4
	Dest4
	Source6
	Dest6
	HopLimit
	Fragment4  // the flags and the offset, two bytes
	Protocol4  // The kernel reads this byte of the IPv4 header faster than Protocol.
	NextHeader // of IPv6; unlike Protocol, it does not skip extension headers

	SourcePort
	Port // of the destination
	TCPFlags
	UDPLength
	VNI     // A VXLAN network identifier has three bytes.
	VNIWord // This field also includes the reserved byte after the VNI.
	ICMPType
	Target6       // of a neighbor advertisement
	Target6Prefix // its first two bytes
)

// The low fieldBits of a Field identify it. The bits above hold a prefix length plus one, or 0 without a prefix.
const fieldBits = 8

// Prefix returns the address field masked to its first bits.
func (f Field) Prefix(bits int) Field { return f | Field(bits+1)<<fieldBits }

// LinkName returns the name of an interface as a value of [InLink] and [OutLink].
func LinkName(name string) []byte {
	padded := make([]byte, typeSize(typeLink))
	copy(padded, name)
	return padded
}

// A Set is a set or a map of verdicts, with all its elements.
type Set struct {
	Type SetType
	Keys []Key // in the order of [Key.Compare], without duplicates

	// Comments maps the bytes of a key to its comment. A changed comment rewrites the whole set.
	Comments map[string]string
}

func (s Set) equal(o Set) bool {
	shared := len(s.Keys) > 0 && len(s.Keys) == len(o.Keys) && &s.Keys[0] == &o.Keys[0]
	return s.Type == o.Type && (shared || slices.Equal(s.Keys, o.Keys)) && maps.Equal(s.Comments, o.Comments)
}

// changesComment reports whether a key of s has another comment in next. New and removed keys don't count, because a
// commit that only adds is much faster: after any deletion, closing a socket waits for an RCU grace period.
func (s Set) changesComment(next Set) bool {
	return slices.ContainsFunc(s.Keys, func(k Key) bool {
		if s.Comments[k.Bytes] == next.Comments[k.Bytes] {
			return false
		}
		_, stays := slices.BinarySearchFunc(next.Keys, k, Key.Compare)
		return stays
	})
}

// A SetType is the declaration of a set.
type SetType struct {
	// Ranges is the interval flag. A range of one field is two elements, its start and the key after its end; a range
	// of several fields is one element with an End.
	Ranges bool
	Jumps  bool // a map from keys to chains
	Counts bool // a map from keys to counters

	// With a Timeout, packets add up to Size elements. [Conn.Read] does not return these elements.
	Timeout time.Duration

	// Without a Timeout, a Size gives the set a hash table that never grows, and in which a lookup is faster.
	// [Conn.Read] does not return it then.
	Size uint32

	key, data datatype
	target    bool // the key has [Target6], for which nft(8) needs user data
}

// Of returns the type with keys that consist of these fields, five at most.
func (t SetType) Of(fields ...Field) SetType {
	t.key, t.target = concatenate(fields), slices.Contains(fields, Target6)
	return t
}

// To returns the type of a map with values that consist of these fields.
func (t SetType) To(fields ...Field) SetType {
	t.data = concatenate(fields)
	return t
}

// Sizes returns the length in bytes of a key, and of a map's value.
func (t SetType) Sizes() (key, data int) { return int(t.key.size), int(t.data.size) }

// A datatype has the number by which nft(8) prints a value, and its size.
type datatype struct{ number, size uint32 }

// These are the numbers of types in nft(8).
const (
	typeFamily   = 2
	typeInteger  = 4 // only read; see [Conn.IntegerSets]
	typeIPv4     = 7
	typeIPv6     = 8
	typeMAC      = 9
	typeProtocol = 12
	typePort     = 13
	typeMark     = 19
	typeLink     = 41
	typeBits     = 6 // of each part of a concatenation
)

// typeNumber returns the nft(8) data type that the field has in a set's key.
func (f Field) typeNumber() uint32 {
	switch f & (1<<fieldBits - 1) {
	case Family:
		return typeFamily
	case Source4, Dest4, ARPSender, OriginalSource4:
		return typeIPv4
	case Source6, Dest6, OriginalSource6, Target6:
		return typeIPv6
	case SourceMAC:
		return typeMAC
	case Protocol, TrackedProtocol:
		return typeProtocol
	case Port, SourcePort, OriginalPort:
		return typePort
	case Mark:
		return typeMark
	case InLink, OutLink:
		return typeLink
	}
	return 0 // cannot be a part of a key
}

func typeSize(number uint32) uint32 {
	return [1 << typeBits]uint32{
		typeFamily: 1, typeIPv4: 4, typeIPv6: 16, typeMAC: 6, typeProtocol: 1, typePort: 2, typeMark: 4, typeLink: 16,
	}[number]
}

// Size returns the bytes of the field in a key of several fields, where it is padded to a multiple of four.
func (f Field) Size() int { return int(typeSize(f.typeNumber())+3) &^ 3 }

func concatenate(fields []Field) (d datatype) {
	for _, f := range fields {
		d.number = d.number<<typeBits | f.typeNumber()
		d.size += uint32(f.Size())
	}
	if len(fields) == 1 {
		d.size = typeSize(d.number)
	}
	return d
}

// parts returns the types of the fields.
func (d datatype) parts() (numbers []uint32) {
	for n := d.number; n != 0; n >>= typeBits {
		numbers = slices.Insert(numbers, 0, n%(1<<typeBits))
	}
	return numbers
}

// An Element is an element of a set or map with all its stored data.
type Element struct {
	Key, End []byte // the first and the last key of a range of several fields; otherwise End is nil, and read as Key
	Behind   bool   // the first key after a range of one field
	Data     []byte // of a map
	Jump     string // the chain, in a map of verdicts
	Counts   bool   // Jump names a counter, in a map of counters
	Comment  string
}

// A Key is an [Element] of a [Set]. It is comparable, and a third of the size.
type Key struct {
	Bytes  string
	Behind bool
	Counts bool
	Jump   string
}

// Compare orders keys by their bytes.
func (k Key) Compare(o Key) int { return cmp.Compare(k.Bytes, o.Bytes) }

// difference returns the keys that only from has, and the keys that only to has.
func difference(from, to []Key) (removed, added []Key) {
	for len(from) > 0 && len(to) > 0 {
		switch {
		case from[0] == to[0]:
			from, to = from[1:], to[1:]
		case from[0].Bytes <= to[0].Bytes:
			removed, from = append(removed, from[0]), from[1:]
		default:
			added, to = append(added, to[0]), to[1:]
		}
	}
	return append(removed, from...), append(added, to...)
}
