package plugin

import (
	"cmp"
	"errors"
	"net/netip"
	"slices"
	"sort"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/ipam"
)

// exclude adds the exclusions of the ipam object to the ranges that they overlap.
func (p *setParser) exclude(texts []string) {
	if len(texts) == 0 {
		return
	}

	// Ranges that overlap each other are refused first: each would get a copy of every exclusion.
	p.sets, p.err = p.finish()
	if p.err != nil {
		return
	}

	prefixes := make([]netip.Prefix, len(texts))
	for i, text := range texts {
		prefixes[i], p.err = parseSharedExclude(text)
		if p.err != nil {
			return
		}
	}

	excluded := newCover(prefixes)
	for _, set := range p.sets {
		for i, r := range set {
			for _, x := range excluded.from(r.Start) {
				if r.End.Less(x.Addr()) {
					break
				}
				set[i].Exclude = append(set[i].Exclude, smaller(x, r.Subnet))
			}
		}
	}
}

func parseSharedExclude(text string) (netip.Prefix, error) {
	x, err := ipam.ParseExclude(text)
	if err == nil && x.Masked() != x {
		err = &ipam.RangeError{Key: "exclude", Value: text, Reason: "has host bits set", Fix: "write " + x.Masked().String()}
	}

	var re *ipam.RangeError
	if errors.As(err, &re) {
		return x, &cni.FieldError{Key: "ipam.exclude", Value: re.Value, Reason: re.Reason, Fix: re.Fix}
	}
	return x, err
}

// smaller returns the subnet that the other subnet contains.
func smaller(a, b netip.Prefix) netip.Prefix {
	if a.Bits() > b.Bits() {
		return a
	}
	return b
}

// checkExclude refuses exclusions of the ipam object outside of all ranges: they have no effect.
// Only ADD calls it, because the runtime does not pass its ranges to STATUS.
func (c Config) checkExclude(sets []ipam.RangeSet) error {
	var prefixes []netip.Prefix
	for _, r := range slices.Concat(sets...) {
		prefixes = append(prefixes, r.Subnet)
	}
	subnets := newCover(prefixes)

	for _, text := range c.IPAM.Exclude {
		x, err := parseSharedExclude(text)
		if err != nil {
			return err
		}
		if rest := subnets.from(x.Addr()); len(rest) == 0 || !rest[0].Overlaps(x) {
			return &cni.FieldError{Key: "ipam.exclude", Value: text, Reason: "is not in the subnet of any range",
				Fix: "exclude a part of the subnet of a range, or remove the entry"}
		}
	}
	return nil
}

// cover is a sorted list of prefixes that do not overlap, for binary search.
type cover []netip.Prefix

// newCover sorts masked prefixes in place and returns the outermost ones.
func newCover(prefixes []netip.Prefix) (c cover) {
	slices.SortFunc(prefixes, func(a, b netip.Prefix) int { return cmp.Or(a.Addr().Compare(b.Addr()), a.Bits()-b.Bits()) })
	for _, p := range prefixes {
		if len(c) == 0 || !c[len(c)-1].Overlaps(p) {
			c = append(c, p)
		}
	}
	return c
}

// from returns the prefixes that contain addr or lie after it.
func (c cover) from(addr netip.Addr) cover {
	return c[sort.Search(len(c), func(i int) bool { return c[i].Contains(addr) || addr.Less(c[i].Addr()) }):]
}
