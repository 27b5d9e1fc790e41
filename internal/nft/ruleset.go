package nft

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"maps"
	"slices"
)

// A Ruleset is the whole content of a table. [Writer.Read] returns it, and [Writer.Update] changes it in one transaction.
type Ruleset struct {
	Active bool // the table exists and is not dormant
	Chains map[string]Rules
	Sets   map[string]Keys
}

// Equal reports whether an update from one ruleset to the other would be empty.
func (r Ruleset) Equal(o Ruleset) bool {
	return r.Active == o.Active && maps.EqualFunc(r.Chains, o.Chains, Rules.equal) && maps.EqualFunc(r.Sets, o.Sets, Keys.equal)
}

// Rules is the content of a chain.
type Rules struct {
	Hook  Hook
	Lines []Line

	drops bool // the policy of a chain that was read
}

func (r Rules) equal(o Rules) bool {
	return r.Hook == o.Hook && slices.EqualFunc(r.Lines, o.Lines, func(a, b Line) bool { return a.comment == b.comment && a.digest == b.digest })
}

// A Hook is the place of a chain in the path of packets.
type Hook int

// These are the hooks. Their chains have the policy accept.
const (
	NoHook    Hook = iota // other chains jump to the chain
	Forward               // with priority 0
	Input                 // after IPVS has taken its packets, and before the translation of sources
	Output                // with priority 0
	Bridged               // forward in the family bridge, before br_netfilter, which skips the other chains of priority 0
	OtherHook             // only read, never written
)

// A Line is a rule. Two lines are equal if they have the same comment and the same expressions.
type Line struct {
	comment string
	digest  digest

	// A line from [Writer.Read] lacks these fields, and cannot be written.
	conditions []Condition
	then       Action
	target     string // of NewGoto
}

// digest identifies the expressions of a rule.
type digest [sha256.Size]byte

// NewLine returns a rule. The comment has up to 127 bytes.
func NewLine(comment string, then Action, conditions ...Condition) Line {
	l := Line{comment: comment, conditions: conditions, then: then}
	l.digest = l.sum()
	return l
}

// NewGoto returns a rule that continues in another chain, and does not return.
func NewGoto(comment, chain string, conditions ...Condition) Line {
	l := Line{comment: comment, conditions: conditions, target: chain}
	l.digest = l.sum()
	return l
}

// An Action is the verdict of a rule.
type Action int

// These are the actions.
const (
	Accept   Action = iota
	Drop            // without an answer
	Dispatch        // the last condition names a map, whose element has the chain to jump to
)

// A Field is a value of a packet.
type Field int

// These are the fields. A rule must check Family or EtherType before an address, Protocol before a port and ICMPType, and
// InLinkType before SourceMAC.
const (
	Family Field = iota
	Protocol
	PacketType
	OutLink // the name, padded to 16 bytes
	State   // of connection tracking
	Status  // likewise
	Source4
	Dest4
	Source6
	Dest6
	HopLimit
	Port // of the destination
	ICMPType
	SourcePort
	Direction  // of connection tracking: 1 for a reply
	InLink     // like OutLink
	InLinkType // two bytes in the order of the host
	EtherType
	SourceMAC
)

// A Condition is a part of a rule.
type Condition struct {
	fields      []Field
	first, last []byte
	bits        []byte
	set         string
	absent      bool // from the set
}

// Is matches a field with a value.
func Is(f Field, value ...byte) Condition { return Between(f, value, value) }

// Between matches a field with a value from first to last.
func Between(f Field, first, last []byte) Condition {
	return Condition{fields: []Field{f}, first: first, last: last}
}

// Has matches a [State] or [Status] with any of the bits.
func Has(f Field, bits uint32) Condition {
	return Condition{fields: []Field{f}, bits: binary.NativeEndian.AppendUint32(nil, bits)}
}

// In matches if the fields, each padded to four bytes, are a key of the set.
func In(set string, fields ...Field) Condition { return Condition{fields: fields, set: set} }

// NotIn is the opposite of [In].
func NotIn(set string, fields ...Field) Condition {
	return Condition{fields: fields, set: set, absent: true}
}

// Keys is the content of a set.
type Keys struct {
	Type  SetType
	Items []Item // in the order of [Item.Compare], without duplicates
}

func (k Keys) equal(o Keys) bool {
	shared := len(k.Items) > 0 && len(k.Items) == len(o.Items) && &k.Items[0] == &o.Items[0]
	return k.Type == o.Type && (shared || slices.Equal(k.Items, o.Items))
}

// A SetType is the declaration of a set.
type SetType struct {
	Ranges bool // each range has an item for its start, and one behind its end
	Jumps  bool // a map from keys to chains

	key, size uint32
}

// These are the numbers of types in nft(8), which needs them to print keys.
const (
	typeIPv4 = 7
	typeIPv6 = 8
	typeMAC  = 9
	typePort = 13
	typeLink = 41
	typeBits = 6 // of each part of a concatenation
)

// Of returns the type with keys that consist of addresses, a port after an address, the name of a link, or a [SourceMAC].
func (t SetType) Of(fields ...Field) SetType {
	for _, f := range fields {
		var key, size uint32
		switch f {
		case Source4, Dest4:
			key, size = typeIPv4, 4
		case Source6, Dest6:
			key, size = typeIPv6, 16
		case Port, SourcePort:
			key, size = typePort, 4
		case SourceMAC:
			key, size = typeMAC, 6
		case OutLink, InLink:
			key, size = typeLink, 16
		}
		t.key, t.size = t.key<<typeBits|key, t.size+size
	}
	return t
}

// An Item is an element of a set.
type Item struct {
	Key    string // bytes
	Behind bool   // the first key after a range
	Jump   string // the chain, in a map
}

// Compare orders items by their keys.
func (i Item) Compare(o Item) int { return cmp.Compare(i.Key, o.Key) }

// Difference returns the items that only from has, and the items that only to has.
func Difference(from, to []Item) (removed, added []Item) {
	for len(from) > 0 && len(to) > 0 {
		switch {
		case from[0] == to[0]:
			from, to = from[1:], to[1:]
		case from[0].Key <= to[0].Key:
			removed, from = append(removed, from[0]), from[1:]
		default:
			added, to = append(added, to[0]), to[1:]
		}
	}
	return append(removed, from...), append(added, to...)
}
