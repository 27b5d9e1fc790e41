package policy

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A formula selects the peers for which some steps have one result.
type formula struct {
	name   string
	terms  []term
	result Action

	// The rest is set by solve. The formula holds for an address that is in ranges and not in except, or is in also.
	// Either is one look at a set that can change, so a commit cannot make the result a mix of two states.
	everywhere   bool   // ranges would have all addresses
	ranges       string // the names of groups; "": empty
	except, also string
	groups       map[string]*group
}

// A term is a step without its ports.
type term struct {
	group  string // "": all addresses
	action Action
}

// formulaFor returns the formula for Pass or Accept, or nil if no term accepts. Equal formulas are one of the known.
func formulaFor(result Action, terms []term, known map[string]*formula) *formula {
	for len(terms) > 0 && (terms[len(terms)-1].action == result) == (result == Pass) { // no different from the end
		terms = terms[:len(terms)-1]
	}
	if len(terms) == 0 && result != Pass {
		return nil
	}
	content := []byte(result)
	for _, t := range terms {
		content = append(append(append(content, ' '), t.group...), t.action...)
	}
	name := nameFor("", string(content))
	if known[name] == nil {
		known[name] = &formula{name: name, terms: terms, result: result}
	}
	return known[name]
}

// holds evaluates the formula for an address that is in the groups for which has returns true.
func (f *formula) holds(has func(group string) bool) bool {
	for _, t := range f.terms {
		if t.group == "" || has(t.group) {
			return t.action == f.result
		}
	}
	return f.result == Pass
}

// holdsByRanges evaluates the formula for an address that is not of a pod or node.
func (f *formula) holdsByRanges(groups map[string]*group, a netip.Addr) bool {
	return f.holds(func(name string) bool { return covers(groups[name].spans, a) })
}

// solve declares the groups of the formula, once.
func (f *formula) solve(groups map[string]*group) {
	if f.groups != nil {
		return
	}
	f.groups = map[string]*group{}
	spans := f.spans(groups)
	f.everywhere = slices.Equal(spans, allAddresses())
	if !f.everywhere && len(spans) > 0 {
		f.ranges = nameFor("blocks", query{spans: spans}.String())
		f.groups[f.ranges] = &group{spans: spans}
	}
	for _, t := range f.terms {
		switch {
		case t.group == "" || groups[t.group].query == nil:
		case t.action != f.result && len(spans) > 0 && f.except == "":
			f.except = "except" + f.name
			f.groups[f.except] = &group{query: &query{formula: f}}
		case t.action == f.result && !f.everywhere && f.also == "":
			f.also = "also" + f.name
			f.groups[f.also] = &group{query: &query{formula: f, holds: true}}
		}
	}
}

func allAddresses() []nft.Range {
	return []nft.Range{nft.RangeOf(netip.MustParsePrefix("0.0.0.0/0")), nft.RangeOf(netip.MustParsePrefix("::/0"))}
}

// spans returns the addresses for which the formula holds by ranges.
func (f *formula) spans(groups map[string]*group) (spans []nft.Range) {
	all := allAddresses()
	starts := []netip.Addr{all[0].First, all[1].First}
	for _, t := range f.terms {
		if t.group == "" {
			continue
		}
		for _, s := range groups[t.group].spans {
			starts = append(starts, s.First)
			if s.Last.Next().IsValid() {
				starts = append(starts, s.Last.Next())
			}
		}
	}
	slices.SortFunc(starts, netip.Addr.Compare)
	starts = slices.Compact(starts)
	for i, first := range starts {
		last := all[1].Last
		if i+1 < len(starts) {
			last = cmp.Or(starts[i+1].Prev(), all[0].Last) // IPv6 begins where IPv4 ends
		}
		if f.holdsByRanges(groups, first) {
			spans = append(spans, nft.Range{First: first, Last: last})
		}
	}
	return nft.Merge(spans)
}

// derive brings a group of a formula up to date, after the groups of its terms. old is nil for a new group.
// Its members are the addresses of pods and nodes for which the formula differs from their range.
func (x *index) derive(q *query, old *group, groups map[string]*group, many bool) *group {
	f := q.formula
	appendMember := func(members []netip.AddrPort, a netip.Addr) []netip.AddrPort {
		if f.holds(func(name string) bool { return groups[name].hasAddress(a) }) == q.holds &&
			f.holdsByRanges(groups, a) != q.holds {
			return append(members, netip.AddrPortFrom(a, 0))
		}
		return members
	}
	changed := func(t term) bool { return groups[t.group] != x.rules.groups[t.group] }
	if old != nil && !slices.ContainsFunc(f.terms, changed) {
		return old
	}
	if old != nil && !many {
		return x.edit(old, appendMember)
	}
	var members []netip.AddrPort
	seen := map[netip.Addr]bool{}
	for _, t := range f.terms {
		if t.group == "" || (t.action == f.result) != q.holds {
			continue
		}
		for _, m := range groups[t.group].members {
			if !seen[m.Addr()] {
				seen[m.Addr()], members = true, appendMember(members, m.Addr())
			}
		}
	}
	slices.SortFunc(members, netip.AddrPort.Compare)
	return &group{query: q, members: members}
}
