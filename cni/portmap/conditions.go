package portmap

import (
	"errors"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/nat"
)

// addrSet is a set of IP addresses, stored as ranges.
type addrSet []nat.Range

// within returns the part of the set that is in one of the ranges. The ranges must not
// overlap.
func (r addrSet) within(others ...nat.Range) addrSet {
	var in addrSet
	for _, a := range r {
		for _, b := range others {
			if a.Overlaps(b) {
				inside, _ := a.Split(b)
				in = append(in, inside)
			}
		}
	}
	return in
}

// without returns the part of the set outside all ranges.
func (r addrSet) without(others ...nat.Range) addrSet {
	for _, b := range others {
		var outside addrSet
		for _, a := range r {
			parts := addrSet{a}
			if a.Overlaps(b) {
				_, parts = a.Split(b)
			}
			outside = append(outside, parts...)
		}
		r = outside
	}
	return r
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

// parseConditions returns the source (from) and destination (at) addresses that the conditions allow.
func (f family) parseConditions(c Config) (from, at addrSet, err error) {
	list := c.ConditionsV4
	if f.header == "ip6" {
		list = c.ConditionsV6
	}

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

		side := &at
		if next.source {
			side = &from
		}
		if next.negated {
			*side = side.without(next.ranges...)
		} else {
			*side = side.within(next.ranges...)
		}
	}
	return from, at, nil
}

// A condition restricts port mappings to packets with certain addresses.
type condition struct {
	source  bool // match the source address instead of the destination
	negated bool // match addresses outside the ranges
	ranges  []nat.Range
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

		// Add only the part that is new, because an nftables set refuses overlapping ranges.
		c.ranges = append(c.ranges, addrSet{nat.RangeOf(p)}.without(c.ranges...)...)
		words = words[1:]
	}
	if len(c.ranges) == 0 {
		return c, nil, errors.New("has a condition without an address of its family")
	}
	return c, words, nil
}
