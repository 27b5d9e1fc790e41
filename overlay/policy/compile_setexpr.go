package policy

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A setExpr selects the peers for which some tier rules have one result.
type setExpr struct {
	name   string
	terms  []term
	result Action

	// The rest is set by solve. The expression holds for an address that is in ranges and not in except, or is in also.
	// Either is one look at a set that can change, so a commit cannot make the result a mix of two states.
	everywhere   bool   // ranges would have all addresses
	ranges       string // the names of peer sets; "": empty
	except, also string
	sets         map[string]*peerSet

	// Where terms deny unknown pods, ranges omits the Pod CIDRs. The known addresses then have wider ranges, so that
	// also does not have to list them.
	known       []term // the terms without those for unknown pods
	hasWider    bool
	widerRanges string // "": all addresses
}

// A term is a tier rule without its ports.
type term struct {
	set    string // "": all addresses
	action Action
}

// exprFor returns the expression for Pass or Accept, or nil if no term accepts. Equal expressions are one of the known.
func exprFor(result Action, terms []term, known map[string]*setExpr) *setExpr {
	for len(terms) > 0 && (terms[len(terms)-1].action == result) == (result == Pass) { // no different from the end
		terms = terms[:len(terms)-1]
	}
	if len(terms) == 0 && result != Pass {
		return nil
	}
	name := digestOf(result, terms, nil)
	if known[name] == nil {
		known[name] = &setExpr{name: name, terms: terms, result: result}
	}
	return known[name]
}

// digestOf names an expression. Given the peer sets, it uses their roles, so that a new node does not rename the
// derived sets, which may be large.
func digestOf(result Action, terms []term, sets peerSets) string {
	content := []byte(result)
	for _, t := range terms {
		if g := sets[t.set]; g != nil {
			t.set = cmp.Or(g.role, t.set)
		}
		content = append(append(append(content, ' '), t.set...), t.action...)
	}
	return nameFor("", string(content))
}

// holds evaluates some terms for an address that is in the peer sets for which has returns true.
func (f *setExpr) holds(terms []term, has func(set string) bool) bool {
	for _, t := range terms {
		if t.set == "" || has(t.set) {
			return t.action == f.result
		}
	}
	return f.result == Pass
}

// holdsByRanges evaluates some terms for an address that is not of a pod or node.
func (f *setExpr) holdsByRanges(terms []term, sets peerSets, a netip.Addr) bool {
	return f.holds(terms, func(name string) bool { return nft.Covers(sets[name].spans, a) })
}

// solve declares the peer sets of the expression, once.
func (f *setExpr) solve(sets peerSets) {
	if f.sets != nil {
		return
	}
	f.sets = map[string]*peerSet{}
	f.known = slices.DeleteFunc(slices.Clone(f.terms), func(t term) bool {
		return t.set != "" && sets[t.set].without == knownAddresses
	})
	spans, wider := f.spans(f.terms, sets), f.spans(f.known, sets)
	f.everywhere, f.ranges = slices.Equal(spans, allAddresses()), f.addRanges(spans)
	if !slices.Equal(spans, wider) {
		f.hasWider, f.widerRanges = true, f.addRanges(wider)
	}
	name := digestOf(f.result, f.terms, sets)
	for _, t := range f.known {
		if t.mayDecide(f, false, sets) && len(wider) > 0 {
			f.except = "except" + name
			f.sets[f.except] = &peerSet{query: &query{expr: f}}
		}
		if t.mayDecide(f, true, sets) && !slices.Equal(wider, allAddresses()) {
			f.also = "also" + name
			f.sets[f.also] = &peerSet{query: &query{expr: f, holds: true}}
		}
	}
}

// addRanges declares a peer set for ranges, unless they have no addresses or all.
func (f *setExpr) addRanges(spans []nft.Range) (name string) {
	if len(spans) > 0 && !slices.Equal(spans, allAddresses()) {
		name = nameFor("blocks", query{spans: spans}.String())
		f.sets[name] = &peerSet{spans: spans}
	}
	return name
}

// singles returns the peer set with the single addresses at which a term differs from its ranges, or nil.
func (t term) singles(sets peerSets) *peerSet {
	g := sets[t.set]
	if g == nil || g.query != nil {
		return g
	}
	return sets[string(g.without)]
}

// mayDecide reports whether a term can give an expression a value at single addresses. At a hole, later terms decide.
func (t term) mayDecide(f *setExpr, holds bool, sets peerSets) bool {
	return t.singles(sets) != nil && (sets[t.set].without != "" || (t.action == f.result) == holds)
}

func allAddresses() []nft.Range {
	return []nft.Range{nft.RangeOf(netip.MustParsePrefix("0.0.0.0/0")), nft.RangeOf(netip.MustParsePrefix("::/0"))}
}

// spans returns the addresses for which some terms hold by ranges.
func (f *setExpr) spans(terms []term, sets peerSets) (spans []nft.Range) {
	all := allAddresses()
	starts := []netip.Addr{all[0].First, all[1].First}
	for _, t := range terms {
		if t.set == "" {
			continue
		}
		for _, s := range sets[t.set].spans {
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
		if f.holdsByRanges(terms, sets, first) {
			spans = append(spans, nft.Range{First: first, Last: last})
		}
	}
	return nft.Merge(spans)
}

// derive brings a peer set of an expression up to date, after those of its terms. old is nil for a new one.
// Its members are the addresses of pods and nodes for which the expression differs from their range.
func (x *index) derive(q *query, old *peerSet, sets peerSets, many bool) *peerSet {
	f := q.expr
	appendMember := func(members []netip.AddrPort, a netip.Addr) []netip.AddrPort {
		if f.holds(f.known, func(name string) bool { return sets.hasAddress(name, a) }) == q.holds &&
			f.holdsByRanges(f.known, sets, a) != q.holds {
			return append(members, netip.AddrPortFrom(a, 0))
		}
		return members
	}
	if old != nil && old.query.expr.name != f.name { // the Pod CIDRs have changed
		old = nil
	}
	changed := func(t term) bool { return t.singles(sets) != t.singles(x.rules.sets) }
	if old != nil && !slices.ContainsFunc(f.known, changed) {
		return old
	}
	if old != nil && !many {
		return x.edit(old, appendMember)
	}
	var members []netip.AddrPort
	seen := map[netip.Addr]bool{}
	for _, t := range f.known {
		if !t.mayDecide(f, q.holds, sets) {
			continue
		}
		for _, m := range t.singles(sets).members {
			if !seen[m.Addr()] {
				seen[m.Addr()], members = true, appendMember(members, m.Addr())
			}
		}
	}
	slices.SortFunc(members, netip.AddrPort.Compare)
	return &peerSet{query: q, members: members}
}
