package nft

import (
	"bytes"
	"cmp"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/inet"
)

// A Range has the addresses of one family between two ends, both included.
type Range struct{ First, Last netip.Addr }

// String returns the range as nft(8) prints it. The names of some sets in the kernel derive from it.
func (r Range) String() string { return r.First.String() + "-" + r.Last.String() }

// RangeOf returns the addresses of a prefix.
func RangeOf(p netip.Prefix) Range { return Range{p.Masked().Addr(), inet.Last(p)} }

// Contains reports whether the range has an address.
func (r Range) Contains(a netip.Addr) bool { return r.Overlaps(Range{a, a}) }

// Overlaps reports whether two ranges share an address. Ranges of different families never do.
func (r Range) Overlaps(o Range) bool { return !o.Last.Less(r.First) && !r.Last.Less(o.First) }

// Split returns the part of the range inside an overlapping one, and the parts outside.
func (r Range) Split(o Range) (inside Range, outside []Range) {
	if r.First.Less(o.First) {
		outside = append(outside, Range{r.First, o.First.Prev()})
		r.First = o.First
	}
	if o.Last.Less(r.Last) {
		outside = append(outside, Range{o.Last.Next(), r.Last})
		r.Last = o.Last
	}
	return r, outside
}

// Merge sorts ranges, and joins those that overlap or touch. The kernel refuses a set with overlapping ranges.
func Merge(ranges []Range) (merged []Range) {
	slices.SortFunc(ranges, func(a, b Range) int { return a.First.Compare(b.First) })
	for _, r := range ranges {
		switch n := len(merged) - 1; {
		case n < 0 || (merged[n].Last.Less(r.First) && merged[n].Last.Next() != r.First): // the first, or after a gap
			merged = append(merged, r)
		case merged[n].Last.Less(r.Last):
			merged[n].Last = r.Last
		}
	}
	return merged
}

// Covers reports whether one of the ranges has an address. They must be sorted and disjoint, as after [Merge].
func Covers(ranges []Range, a netip.Addr) bool {
	i, _ := slices.BinarySearchFunc(ranges, a, func(r Range, a netip.Addr) int { return r.Last.Compare(a) })
	return i < len(ranges) && !a.Less(ranges[i].First)
}

// RangeKeys returns the set keys for merged ranges. bits, 32 or 128, selects the IP family.
func RangeKeys(ranges []Range, bits int) (keys []Key) {
	for _, r := range ranges {
		if r.First.BitLen() != bits {
			continue
		}
		keys = append(keys, Key{Bytes: string(r.First.AsSlice())})
		if behind := r.Last.Next(); behind.IsValid() {
			keys = append(keys, Key{Bytes: string(behind.AsSlice()), Behind: true})
		}
	}
	return keys
}

// DecodeRanges converts the elements of an interval set. A range has an element for its first address and one just past
// its last, unless it ends at the family's last address.
func DecodeRanges(elements []Element) (all []Range) {
	slices.SortFunc(elements, func(a, b Element) int {
		if order := bytes.Compare(a.Key, b.Key); order != 0 || !a.Behind {
			return cmp.Or(order, 1)
		}
		return -1 // a range ends at the start of the next one
	})

	for i, e := range elements {
		first, _ := netip.AddrFromSlice(e.Key)
		last := inet.Last(netip.PrefixFrom(first, 0))
		if i+1 < len(elements) && elements[i+1].Behind {
			behind, _ := netip.AddrFromSlice(elements[i+1].Key)
			last = behind.Prev()
		}
		if !e.Behind {
			all = append(all, Range{First: first, Last: last})
		}
	}
	return all
}
