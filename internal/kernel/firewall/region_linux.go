package firewall

import (
	"math"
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

// size returns the number of ports that have any source.
func (r region) size() (count int) {
	for _, b := range r {
		count += b.last - b.first + 1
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

// combine applies an operation to the sources of each port.
func (r region) combine(o region, operation func(a, b []nft.Range) []nft.Range) (result region) {
	var starts []int
	for _, b := range slices.Concat(r, o) {
		starts = append(starts, b.first, b.last+1)
	}
	slices.Sort(starts)
	starts = slices.Compact(starts)

	for i := 1; i < len(starts); i++ {
		p := ports{starts[i-1], starts[i] - 1}
		result = result.extend(band{p, operation(r.at(p.first), o.at(p.first))})
	}
	return result
}

func (r region) plus(o region) region {
	return r.combine(o, func(a, b []nft.Range) []nft.Range { return nft.Merge(slices.Concat(a, b)) })
}

func (r region) minus(o region) region { return r.combine(o, subtract) }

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

// A box is a part of a region that one rule can match.
type box struct {
	ports
	sources nft.Range
}

// boxes covers the region with few boxes. They may overlap, so that a source with all ports needs only one.
func (r region) boxes() (all []box) {
	coveredTo := map[nft.Range]int{}
	for i, b := range r {
		for _, sources := range b.sources {
			if coveredTo[sources] >= b.last {
				continue
			}

			wide := box{b.ports, sources}
			for _, following := range r[i+1:] {
				if following.first != wide.last+1 || !contains(following.sources, sources) {
					break
				}
				wide.last = following.last
			}
			coveredTo[sources] = wide.last
			all = append(all, wide)
		}
	}
	return all
}

// contains reports whether one of the merged ranges has all of r.
func contains(ranges []nft.Range, r nft.Range) bool {
	i, _ := slices.BinarySearchFunc(ranges, r.Last, func(o nft.Range, a netip.Addr) int { return o.Last.Compare(a) })
	return i < len(ranges) && !r.First.Less(ranges[i].First)
}
