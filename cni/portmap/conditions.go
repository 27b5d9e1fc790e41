package portmap

import (
	"errors"
	"net/netip"
	"slices"
	"sort"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nat"
)

// addrSet is a set of IP addresses, stored as ranges that do not overlap.
type addrSet []nat.Range

// overlapping returns the bounds of the ranges that overlap a. The set must be sorted.
func (r addrSet) overlapping(a nat.Range) (from, to int) {
	from = sort.Search(len(r), func(i int) bool { return !r[i].Last.Less(a.First) })
	to = sort.Search(len(r), func(i int) bool { return a.Last.Less(r[i].First) })
	return from, to
}

// within returns the part of the set that is in a sorted one.
func (r addrSet) within(other addrSet) (in addrSet) {
	for _, a := range r {
		from, to := other.overlapping(a)
		for _, b := range other[from:to] {
			inside, _ := a.Split(b)
			in = append(in, inside)
		}
	}
	return in
}

// without returns the part of the set outside a sorted one.
func (r addrSet) without(other addrSet) (outside addrSet) {
	for _, a := range r {
		outside = append(outside, a)
		from, to := other.overlapping(a)
		for _, b := range other[from:to] { // each cuts what the earlier ones have left behind them
			last := len(outside) - 1
			_, parts := outside[last].Split(b)
			outside = append(outside[:last], parts...)
		}
	}
	return outside
}

// add extends a sorted set by the parts of some ranges that are new: an nftables set refuses overlapping ranges. It
// does not join neighbors, because CHECK compares them with the elements that an earlier release may have written.
func (r *addrSet) add(ranges ...nat.Range) {
	for _, a := range ranges {
		for _, part := range (addrSet{a}).without(*r) {
			at, _ := r.overlapping(part)
			*r = slices.Insert(*r, at, part)
		}
	}
}

// family has the values that differ between IPv4 and IPv6.
type family struct {
	key           string // of the conditions
	header        string // in the syntax of nftables
	all, loopback nat.Range
}

func families() [2]family {
	prefix := func(text string) nat.Range { return nat.RangeOf(netip.MustParsePrefix(text)) }
	return [2]family{
		{key: "conditionsV4", header: "ip", all: prefix("0.0.0.0/0"), loopback: prefix("127.0.0.0/8")},
		{key: "conditionsV6", header: "ip6", all: prefix("::/0"), loopback: prefix("::1/128")},
	}
}

func familyOf(a netip.Addr) family {
	if a.Is4() {
		return families()[0]
	}
	return families()[1]
}

// parseConditions returns the source (from) and destination (at) addresses that the conditions allow, sorted.
func (f family) parseConditions(c Config) (from, at addrSet, err error) {
	list := c.ConditionsV4
	if f.header == "ip6" {
		list = c.ConditionsV6
	}

	var notFrom, notAt addrSet
	from, at = addrSet{f.all}, addrSet{f.all}
	punctuation := strings.NewReplacer("{", " ", "}", " ", ",", " ")
	words := strings.Fields(punctuation.Replace(strings.Join(list, " ")))
	for len(words) > 0 {
		var next condition
		if next, words, err = f.parseCondition(words); err != nil {
			return nil, nil, &cni.FieldError{Key: f.key, Value: strings.Join(list, " "), Unsupported: true, Reason: err.Error(),
				Fix: `use only source and destination addresses, such as ["!", "-d", "192.0.2.0/24"], ` +
					"or the reference plugin for this network"}
		}

		side, excluded := &at, &notAt
		if next.source {
			side, excluded = &from, &notFrom
		}
		if next.negated {
			excluded.add(next.ranges...)
		} else {
			*side = side.within(next.ranges)
		}
	}
	return from.without(notFrom), at.without(notAt), nil
}

// A condition restricts port mappings to packets with certain addresses.
type condition struct {
	source  bool // match the source address instead of the destination
	negated bool // match addresses outside the ranges
	ranges  addrSet
}

// parseCondition reads one condition, in iptables or nftables syntax, and returns the remaining words.
func (f family) parseCondition(words []string) (c condition, rest []string, err error) {
	take := func(options ...string) bool {
		if len(words) == 0 || !slices.Contains(options, words[0]) {
			return false
		}
		words = words[1:]
		return true
	}

	c.negated = take("!")
	take(f.header)
	c.source = take("-s", "--source", "--src", "saddr")
	if !c.source && !take("-d", "--destination", "--dst", "daddr") {
		return c, nil, errors.New("has a condition that is not an address match")
	}
	c.negated = take("!", "!=", "ne") || c.negated
	take("==", "eq")

	for len(words) > 0 {
		text := words[0]
		if !strings.Contains(text, "/") {
			text += map[string]string{"ip": "/32", "ip6": "/128"}[f.header]
		}
		p, err := netip.ParsePrefix(text)
		if err != nil || familyOf(p.Addr()).key != f.key {
			break
		}

		c.ranges.add(nat.RangeOf(p))
		words = words[1:]
	}
	if len(c.ranges) == 0 {
		return c, nil, errors.New("has a condition without an address of its family")
	}
	return c, words, nil
}
