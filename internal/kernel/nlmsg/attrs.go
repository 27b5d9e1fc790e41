package nlmsg

import (
	"bytes"
	"encoding/binary"
	"iter"
	"slices"
)

// These are constants of linux/netlink.h.
const (
	attrHeader   = 4
	nested       = 1 << 15
	netByteOrder = 1 << 14
)

// Attrs is a list of attributes, or the value of one.
type Attrs []byte

// All yields the kinds and values of the attributes, up to a malformed one.
func (a Attrs) All() iter.Seq2[uint16, Attrs] {
	return func(yield func(uint16, Attrs) bool) {
		for b := a; len(b) >= attrHeader; {
			length := int(binary.NativeEndian.Uint16(b))
			if length < attrHeader || length > len(b) {
				return
			}

			kind := binary.NativeEndian.Uint16(b[2:]) &^ (nested | netByteOrder)
			if !yield(kind, b[attrHeader:length:length]) {
				return
			}
			b = b[min(aligned(length), len(b)):]
		}
	}
}

// Get returns the value of the first attribute of a kind, or of one that is nested in it along a path; nil if absent.
func (a Attrs) Get(path ...uint16) Attrs {
	if len(path) == 0 {
		return a
	}

	for kind, value := range a.All() {
		if kind == path[0] {
			return value.Get(path[1:]...)
		}
	}
	return nil
}

// Text returns a value as a string, without the zeros at its end.
func (a Attrs) Text() string { return string(bytes.TrimRight(a, "\x00")) }

// Number decodes a big-endian uint32, as netfilter sends them. It returns 0 unless the value has four bytes.
func (a Attrs) Number() uint32 {
	if len(a) != 4 {
		return 0
	}
	return binary.BigEndian.Uint32(a)
}

// Put appends an attribute. The value must be smaller than 64 kB.
func Put(b []byte, kind uint16, value []byte) []byte {
	var padding [3]byte
	b = slices.Grow(b, attrHeader+aligned(len(value)))
	b = binary.NativeEndian.AppendUint16(b, uint16(attrHeader+len(value)))
	b = binary.NativeEndian.AppendUint16(b, kind)
	b = append(b, value...)
	return append(b, padding[:aligned(len(value))-len(value)]...)
}

// Bytes returns an attribute.
func Bytes(kind uint16, value []byte) []byte { return Put(nil, kind, value) }

// Text returns an attribute for [Attrs.Text].
func Text(kind uint16, value string) []byte { return Bytes(kind, append([]byte(value), 0)) }

// Number returns an attribute for [Attrs.Number].
func Number(kind uint16, n uint32) []byte { return Bytes(kind, binary.BigEndian.AppendUint32(nil, n)) }

// Nest returns an attribute that contains others.
func Nest(kind uint16, attrs ...[]byte) []byte { return Bytes(kind|nested, slices.Concat(attrs...)) }

func aligned(n int) int { return (n + 3) &^ 3 }
