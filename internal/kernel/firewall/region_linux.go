package firewall

import (
	"cmp"
	"encoding/binary"
	"math"
	"math/bits"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A region is a set of pairs of a destination port and a source address. Its bands are sorted, disjoint and not empty,
// and neighbors differ. It is never changed in place.
type region []band

// A band has the same sources for a range of ports.
type band struct {
	ports
	sources []nft.Range // as after [nft.Merge]
}

// ports is a range of ports, both ends included.
type ports struct{ first, last int }

func allPorts() ports { return ports{1, math.MaxUint16} }

// allSources returns the addresses of the same family as like.
func allSources(like netip.Addr) nft.Range { return nft.RangeOf(netip.PrefixFrom(like, 0)) }

// regionOf returns some ports for all sources of the same family as like.
func regionOf(p ports, like netip.Addr) region { return region{{p, []nft.Range{allSources(like)}}} }

// at returns the sources of a port.
func (r region) at(port int) []nft.Range {
	i, _ := slices.BinarySearchFunc(r, port, func(b band, port int) int { return b.last - port })
	if i == len(r) || r[i].first > port {
		return nil
	}
	return r[i].sources
}

func (r region) equal(o region) bool {
	return slices.EqualFunc(r, o, func(a, b band) bool { return a.ports == b.ports && slices.Equal(a.sources, b.sources) })
}

// publicPorts returns the number of ports that have most sources.
func (r region) publicPorts() (count int) {
	for _, b := range r {
		if isMostOfInternet(b.sources) {
			count += b.last - b.first + 1
		}
	}
	return count
}

// extend appends a band with higher ports. It is only for building a new region.
func (r region) extend(b band) region {
	last := len(r) - 1
	switch {
	case len(b.sources) == 0:
		return r
	case last >= 0 && r[last].last+1 == b.first && slices.Equal(r[last].sources, b.sources):
		r[last].last = b.last
		return r
	}
	return append(r, b)
}

// combine applies an operation to the sources of each port. Many ports have the same long list of bans, so equal
// operands share one result.
func (r region) combine(o region, operation func(a, b []nft.Range) []nft.Range) (result region) {
	var starts []int
	for _, b := range slices.Concat(r, o) {
		starts = append(starts, b.first, b.last+1)
	}
	slices.Sort(starts)
	starts = slices.Compact(starts)

	known := map[[2]identity][]nft.Range{}
	for i := 1; i < len(starts); i++ {
		p := ports{starts[i-1], starts[i] - 1}
		a, b := r.at(p.first), o.at(p.first)

		key := [2]identity{identityOf(a), identityOf(b)}
		sources, ok := known[key]
		if !ok {
			sources = operation(a, b)
			known[key] = sources
		}
		result = result.extend(band{p, sources})
	}
	return result
}

// An identity is equal only for equal sources: for the same single range, or for the same slice.
type identity struct {
	only  nft.Range
	start *nft.Range
}

func identityOf(sources []nft.Range) identity {
	switch len(sources) {
	case 0:
		return identity{}
	case 1:
		return identity{only: sources[0]}
	}
	return identity{start: &sources[0]}
}

func (r region) plus(o region) region {
	switch {
	case len(r) == 0:
		return o
	case len(o) == 0:
		return r
	}
	return r.combine(o, func(a, b []nft.Range) []nft.Range { return nft.Merge(slices.Concat(a, b)) })
}

func (r region) minus(o region) region {
	if len(r) == 0 || len(o) == 0 {
		return r
	}
	return r.combine(o, subtract)
}

func (r region) within(o region) region { return r.combine(o, intersect) }

// union joins regions pairwise, because a block list may have thousands.
func union(all []region) region {
	switch len(all) {
	case 0:
		return nil
	case 1:
		return all[0]
	}
	return union(all[:len(all)/2]).plus(union(all[len(all)/2:]))
}

func intersect(a, b []nft.Range) []nft.Range { return subtract(a, subtract(a, b)) }

// subtract returns the addresses of a that b lacks. All lists are as after [nft.Merge].
func subtract(a, b []nft.Range) (left []nft.Range) {
	for _, r := range a {
		for len(b) > 0 && b[0].Last.Less(r.First) {
			b = b[1:]
		}

		remains := true
		for i := 0; remains && i < len(b) && b[i].Overlaps(r); i++ {
			if r.First.Less(b[i].First) {
				left = append(left, nft.Range{First: r.First, Last: b[i].First.Prev()})
			}
			remains = b[i].Last.Less(r.Last)
			r.First = b[i].Last.Next()
		}
		if remains {
			left = append(left, r)
		}
	}
	return left
}

// splitAt divides all addresses of the same family as like into ranges that begin at some. It sorts those, and ignores
// the invalid one that follows the last address.
func splitAt(starts []netip.Addr, like netip.Addr) (all []nft.Range) {
	rest := allSources(like)
	slices.SortFunc(starts, netip.Addr.Compare)
	for _, start := range starts {
		if rest.First.Less(start) {
			all = append(all, nft.Range{First: rest.First, Last: start.Prev()})
			rest.First = start
		}
	}
	return append(all, rest)
}

// prefixesOf returns the fewest prefixes that have exactly the addresses of a range.
func prefixesOf(r nft.Range) (all []netip.Prefix) {
	for r.First.IsValid() && !r.Last.Less(r.First) {
		p := hostPrefix(r.First)
		for bits := p.Bits() - 1; bits >= 0; bits-- {
			wider := nft.RangeOf(netip.PrefixFrom(r.First, bits))
			if wider.First != r.First || r.Last.Less(wider.Last) {
				break
			}
			p = netip.PrefixFrom(r.First, bits)
		}
		all = append(all, p)
		r.First = nft.RangeOf(p).Last.Next()
	}
	return all
}

// sizeOf returns the approximate number of addresses in a range.
func sizeOf(r nft.Range) float64 {
	first, last := r.First.As16(), r.Last.As16()
	low, borrow := bits.Sub64(binary.BigEndian.Uint64(last[8:]), binary.BigEndian.Uint64(first[8:]), 0)
	high, _ := bits.Sub64(binary.BigEndian.Uint64(last[:8]), binary.BigEndian.Uint64(first[:8]), borrow)
	return math.Ldexp(float64(high), 64) + float64(low) + 1
}

func widestFirst(a, b nft.Range) int {
	return cmp.Or(cmp.Compare(sizeOf(b), sizeOf(a)), a.First.Compare(b.First))
}

// isMostOfInternet reports whether the sources are more than half of the global addresses. That tells a port with bans
// from one with an allow list, which no single address can, because it may be banned itself.
func isMostOfInternet(sources []nft.Range) bool {
	if len(sources) == 0 {
		return false
	}

	internet := allSources(sources[0].First)
	if internet.First.Is6() {
		internet = nft.RangeOf(netip.PrefixFrom(InternetAddress(false), 3))
	}

	var size float64
	for _, r := range sources {
		if r.Overlaps(internet) {
			inside, _ := r.Split(internet)
			size += sizeOf(inside)
		}
	}
	return size > sizeOf(internet)/2
}
