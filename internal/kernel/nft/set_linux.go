package nft

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/maphash"
	"iter"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// These are constants of linux/netfilter/nf_tables.h that x/sys lacks.
const (
	setConcat     = 0x80 // NFT_SET_CONCAT
	setDescConcat = 2    // NFTA_SET_DESC_CONCAT
	setFieldLen   = 1    // NFTA_SET_FIELD_LEN
	elementKeyEnd = 10   // NFTA_SET_ELEM_KEY_END
)

// setName encodes a set's name. The attribute has the same number in set and element requests.
func setName(name string) []byte { return nlmsg.Text(unix.NFTA_SET_NAME, name) }

// HasSet reports whether a set of that name exists.
func (c *Conn) HasSet(name string) (bool, error) {
	set, err := c.Get(unix.NFT_MSG_GETSET, setName(name))
	return set != nil, err
}

// IntegerSets returns the sets that have the type integer in their key. nft(8) 1.0.2 and older abort when they read two
// elements with an integer among several fields, and they read the sets of all tables for many commands.
//
// This package declares no such set. But release ab251a6772 did so for [Target6], and so does nft(8) when it loads a
// saved ruleset.
func (c *Conn) IntegerSets() (names []string, _ error) {
	sets, err := c.List(unix.NFT_MSG_GETSET)
	for _, s := range sets {
		if slices.Contains(decodeSetType(s.Attrs).key.parts(), typeInteger) {
			names = append(names, s.Get(unix.NFTA_SET_NAME).Text())
		}
	}
	return names, err
}

// IsDynamic reports whether the kernel's set message describes a set that packets or timeouts change. Such changes do
// not start a new generation.
func IsDynamic(set nlmsg.Attrs) bool {
	return set.Get(unix.NFTA_SET_FLAGS).Number()&(unix.NFT_SET_EVAL|unix.NFT_SET_TIMEOUT) != 0
}

// Elements returns the elements of a set.
func (c *Conn) Elements(set string) ([]Element, error) {
	lists, err := c.List(unix.NFT_MSG_GETSETELEM, setName(set))
	return decodeElements(lists...), err
}

// Keys is [Conn.Elements] for a large set without ranges. It yields only the keys, so it needs far less memory.
func (c *Conn) Keys(set string) (iter.Seq[[]byte], error) {
	lists, err := c.List(unix.NFT_MSG_GETSETELEM, setName(set))
	return func(yield func([]byte) bool) {
		for element := range eachElement(lists) {
			if !yield(decodeElement(element).Key) {
				return
			}
		}
	}, err
}

// Find returns the element that a packet with this key matches. Its cost does not depend on the size of the set.
func (c *Conn) Find(set string, key []byte) ([]Element, error) {
	request, _ := encodeElements([]Element{{Key: key}})
	list, err := c.Get(unix.NFT_MSG_GETSETELEM, setName(set), request)
	return decodeElements(nlmsg.Object{Attrs: list}), err
}

// Purge deletes the elements whose key is an address, or begins with it, from all sets and maps without ranges,
// unless packets fill them. A missing table is not an error.
func (c *Conn) Purge(address []byte) (err error) {
	for range 5 { // another program may delete an element first
		b := c.Batch()
		if err = b.purge(address); err != nil {
			return err
		}
		if err = b.Commit(); !errors.Is(err, unix.ENOENT) {
			break
		}
	}
	return err
}

// purge looks up the elements that [Conn.Purge] must delete, and adds their deletion to the batch.
func (b *Batch) purge(address []byte) error {
	sets, err := b.conn.List(unix.NFT_MSG_GETSET)
	if err != nil {
		return err
	}

	wanted := uint32(typeIPv6)
	if len(address) == 4 {
		wanted = typeIPv4
	}

	for _, s := range sets {
		name := s.Get(unix.NFTA_SET_NAME).Text()
		t := decodeSetType(s.Attrs)
		parts := t.key.parts()
		if len(parts) == 0 || parts[0] != wanted || t.Ranges || isAnonymous(s.Attrs) || IsDynamic(s.Attrs) {
			continue
		}

		var all, found []Element
		if len(parts) == 1 {
			all, err = b.conn.Find(name, address)
		} else {
			all, err = b.conn.Elements(name)
		}
		if err != nil {
			return err
		}

		for _, e := range all {
			if bytes.HasPrefix(e.Key, address) {
				found = append(found, Element{Key: e.Key})
			}
		}
		b.DeleteElements(name, found...)
	}
	return nil
}

// isAnonymous reports whether a set is a part of a rule.
func isAnonymous(set nlmsg.Attrs) bool {
	return set.Get(unix.NFTA_SET_FLAGS).Number()&unix.NFT_SET_ANONYMOUS != 0
}

func decodeSetType(set nlmsg.Attrs) SetType {
	t := SetType{
		Ranges: set.Get(unix.NFTA_SET_FLAGS).Number()&unix.NFT_SET_INTERVAL != 0,
		key:    datatype{set.Get(unix.NFTA_SET_KEY_TYPE).Number(), set.Get(unix.NFTA_SET_KEY_LEN).Number()},
		data:   datatype{set.Get(unix.NFTA_SET_DATA_TYPE).Number(), set.Get(unix.NFTA_SET_DATA_LEN).Number()},
		target: bytes.Contains(set.Get(unix.NFTA_SET_USERDATA), targetUserData()),
	}

	if t.data.number == unix.NFT_DATA_VERDICT {
		t.Jumps, t.data = true, datatype{}
	}
	t.Counts = set.Get(unix.NFTA_SET_OBJ_TYPE).Number() == unix.NFT_OBJECT_COUNTER
	if IsDynamic(set) {
		t.Timeout = time.Duration(number64(set.Get(unix.NFTA_SET_TIMEOUT))) * time.Millisecond
		t.Size = set.Get(unix.NFTA_SET_DESC, unix.NFTA_SET_DESC_SIZE).Number()
	}
	return t
}

// encode returns the attributes of a declaration. The kernel refuses to declare an existing set in another way, so
// they are a released format.
func (t SetType) encode() []byte {
	var flags uint32
	var more, description []byte
	if t.Ranges {
		flags |= unix.NFT_SET_INTERVAL
	}
	if parts := t.key.parts(); t.Ranges && len(parts) > 1 {
		var fields []byte
		for _, part := range parts {
			fields = append(fields, nlmsg.Nest(unix.NFTA_LIST_ELEM, nlmsg.Number(setFieldLen, typeSize(part)))...)
		}
		flags |= setConcat
		description = nlmsg.Nest(setDescConcat, fields)
	}

	switch {
	case t.Jumps:
		flags |= unix.NFT_SET_MAP
		more = nlmsg.Number(unix.NFTA_SET_DATA_TYPE, unix.NFT_DATA_VERDICT)
	case t.Counts:
		flags |= unix.NFT_SET_OBJECT
		more = nlmsg.Number(unix.NFTA_SET_OBJ_TYPE, unix.NFT_OBJECT_COUNTER)
	case t.data.size != 0:
		flags |= unix.NFT_SET_MAP
		more = t.data.encode(unix.NFTA_SET_DATA_TYPE, unix.NFTA_SET_DATA_LEN)
	}

	if t.Timeout != 0 {
		flags |= unix.NFT_SET_TIMEOUT | unix.NFT_SET_EVAL
		timeout := binary.BigEndian.AppendUint64(nil, uint64(t.Timeout.Milliseconds()))
		more = nlmsg.Put(more, unix.NFTA_SET_TIMEOUT, timeout)
	}
	if t.Size != 0 {
		description = append(description, nlmsg.Number(unix.NFTA_SET_DESC_SIZE, t.Size)...)
	}

	if description != nil {
		more = append(more, nlmsg.Nest(unix.NFTA_SET_DESC, description)...)
	}
	if notes := t.encodeUserData(); notes != nil {
		more = nlmsg.Put(more, unix.NFTA_SET_USERDATA, notes)
	}

	key := t.key.encode(unix.NFTA_SET_KEY_TYPE, unix.NFTA_SET_KEY_LEN)
	return slices.Concat(key, nlmsg.Number(unix.NFTA_SET_FLAGS, flags), more)
}

func (d datatype) encode(number, size uint16) []byte {
	return append(nlmsg.Number(number, d.number), nlmsg.Number(size, d.size)...)
}

// encodeUserData returns the user data that nft(8) needs to print the set in a form that it can read back.
//
// It prints [Target6] in a rule as raw bytes, and refuses to look these up in a set of addresses. So such a set has the
// expressions of its key ("typeof"), which nft(8) prints instead of the types.
func (t SetType) encodeUserData() []byte {
	const ( // of nft(8) and libnftnl/udata.h
		keyByteOrder, keyTypeOf           = 0, 3
		hostOrder, networkOrder           = 1, 2
		exprPayload, exprMeta, exprConcat = 7, 9, 13
	)
	expression := func(at byte, kind uint32, data ...[]byte) []byte {
		return userData(at, userNumber(0, kind), userData(1, data...))
	}

	switch {
	case t.key.number == typeLink:
		return userNumber(keyByteOrder, hostOrder)
	case t.Ranges:
		return userNumber(keyByteOrder, networkOrder)
	case t.target && t.key == concatenate([]Field{Target6}):
		return append(userNumber(keyByteOrder, networkOrder), expression(keyTypeOf, exprPayload, targetUserData())...)
	case t.target && t.key == concatenate([]Field{InLink, Target6}):
		return expression(keyTypeOf, exprConcat,
			expression(0, exprMeta, userNumber(0, unix.NFT_META_IIFNAME)), expression(1, exprPayload, targetUserData()))
	}
	return nil
}

// targetUserData describes [Target6] as a payload expression without a protocol.
func targetUserData() []byte {
	const transportHeader = 3 // This is the number that nft(8) uses for that header.
	raw := Target6.origin()
	return slices.Concat(userNumber(0, 0), userNumber(1, 0),
		userNumber(2, transportHeader), userNumber(3, 8*raw.offset), userNumber(4, 8*raw.size))
}

func userNumber(kind byte, n uint32) []byte {
	return userData(kind, binary.NativeEndian.AppendUint32(nil, n))
}

// encodeElements encodes the elements that fit into one attribute (64 kB). It does not separate the ends of a range.
func encodeElements(elements []Element) (list []byte, rest []Element) {
	for rest = elements; len(rest) > 0 && (len(list) < 60<<10 || rest[0].Behind); rest = rest[1:] {
		list = nlmsg.Put(list, unix.NFTA_LIST_ELEM|unix.NLA_F_NESTED, rest[0].encode())
	}
	return nlmsg.Nest(unix.NFTA_SET_ELEM_LIST_ELEMENTS, list), rest
}

func (e Element) encode() []byte {
	attrs := constant(unix.NFTA_SET_ELEM_KEY, e.Key)
	if e.End != nil {
		attrs = append(attrs, constant(elementKeyEnd, e.End)...)
	}
	if e.Behind {
		attrs = append(attrs, nlmsg.Number(unix.NFTA_SET_ELEM_FLAGS, unix.NFT_SET_ELEM_INTERVAL_END)...)
	}
	if len(e.Data) > 0 {
		attrs = append(attrs, constant(unix.NFTA_SET_ELEM_DATA, e.Data)...)
	}
	if e.Counts {
		attrs = append(attrs, nlmsg.Text(unix.NFTA_SET_ELEM_OBJREF, e.Jump)...)
	} else if e.Jump != "" {
		attrs = append(attrs, nlmsg.Nest(unix.NFTA_SET_ELEM_DATA, verdict(unix.NFT_JUMP, e.Jump))...)
	}
	if e.Comment != "" {
		attrs = nlmsg.Put(attrs, unix.NFTA_SET_ELEM_USERDATA, comment(e.Comment))
	}
	return attrs
}

func eachElement(lists []nlmsg.Object) iter.Seq[nlmsg.Attrs] {
	return func(yield func(nlmsg.Attrs) bool) {
		for _, list := range lists {
			for _, element := range list.Get(unix.NFTA_SET_ELEM_LIST_ELEMENTS).All() {
				if !yield(element) {
					return
				}
			}
		}
	}
}

func countElements(lists []nlmsg.Object) (n int) {
	for range eachElement(lists) {
		n++
	}
	return n
}

func decodeElements(lists ...nlmsg.Object) []Element {
	all := slices.Grow([]Element(nil), countElements(lists))
	for element := range eachElement(lists) {
		all = append(all, decodeElement(element))
	}
	return all
}

func decodeElement(element nlmsg.Attrs) (e Element) {
	for kind, value := range element.All() {
		switch kind {
		case unix.NFTA_SET_ELEM_KEY:
			e.Key = value.Get(unix.NFTA_DATA_VALUE)
		case elementKeyEnd:
			e.End = value.Get(unix.NFTA_DATA_VALUE)
		case unix.NFTA_SET_ELEM_DATA:
			e.Data = value.Get(unix.NFTA_DATA_VALUE)
			if code, chain := DecodeVerdict(value); code == unix.NFT_JUMP {
				e.Jump = chain
			}
		case unix.NFTA_SET_ELEM_OBJREF:
			e.Counts, e.Jump = true, value.Text()
		case unix.NFTA_SET_ELEM_USERDATA:
			e.Comment = commentOf(value)
		case unix.NFTA_SET_ELEM_FLAGS:
			e.Behind = value.Number()&unix.NFT_SET_ELEM_INTERVAL_END != 0
		}
	}

	if e.End == nil {
		e.End = e.Key
	}
	return e
}

// hasDuplicates reports whether a dump of elements has a key twice. The kernel resizes a hash table in the background;
// a dump during that time may repeat some elements and omit others, without NLM_F_DUMP_INTR.
func hasDuplicates(lists []nlmsg.Object) bool {
	type identity struct {
		key, end uint64 // hashes: a collision only repeats the dump
		behind   bool
	}

	count := countElements(lists)
	seed := maphash.MakeSeed()
	seen := make(map[identity]struct{}, count)
	for element := range eachElement(lists) {
		e := decodeElement(element)
		seen[identity{maphash.Bytes(seed, e.Key), maphash.Bytes(seed, e.End), e.Behind}] = struct{}{}
	}
	return len(seen) < count
}
