package policy

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A setExpr selects the peers for which a list of tier rules yields a given result.
type setExpr struct {
	name   string
	terms  []term
	result Action

	// The remaining fields are set by declareSets. The expression holds for an address that is in "ranges" but not
	// in "except", or that is in "also". Each alternative looks up only one mutable set, so a concurrent
	// commit cannot make the result a mix of the old and the new state.
	everywhere   bool   // ranges is omitted because it would cover all addresses
	ranges       string // the names of peer sets; "": empty
	except, also string
	sets         map[string]*peerSet

	// If the terms deny unknown pods, ranges excludes the Pod CIDRs. Known addresses are then matched against wider
	// ranges, so that they need not all be listed in "also".
	known       []term // the terms without those for unknown pods
	hasWider    bool
	widerRanges string // "": all addresses
}

// A term is a tier rule without its ports.
type term struct {
	set    string // "": all addresses
	action Action
}

// exprFor returns the expression for the result Pass or Accept. For Accept it is nil if no term accepts.
// Equal expressions share one entry in known.
func exprFor(result Action, terms []term, known map[string]*setExpr) *setExpr {
	// Drop the trailing terms that give the expression the same value as reaching the end of the tier, which is a Pass.
	holdsAtEnd := result == Pass
	for len(terms) > 0 && (terms[len(terms)-1].action == result) == holdsAtEnd {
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

// digestOf returns the name of an expression. If sets is not nil, it uses their roles instead of their names, so that
// a new node does not rename the derived sets, which may be large.
func digestOf(result Action, terms []term, sets peerSets) string {
	content := []byte(result)
	for _, t := range terms {
		if g := sets[t.set]; g != nil {
			t.set = cmp.Or(g.role, t.set)
		}
		content = append(content, ' ')
		content = append(content, t.set...)
		content = append(content, t.action...)
	}
	return nameFor("", string(content))
}

// holds reports whether the terms yield f.result for an address. has reports whether a peer set contains that address.
func (f *setExpr) holds(terms []term, has func(set string) bool) bool {
	for _, t := range terms {
		if t.set == "" || has(t.set) {
			return t.action == f.result
		}
	}
	return f.result == Pass
}

// holdsByRanges is like holds, but looks only at ranges, as for an address that belongs to no known pod or node.
func (f *setExpr) holdsByRanges(terms []term, sets peerSets, a netip.Addr) bool {
	return f.holds(terms, func(name string) bool { return nft.Covers(sets[name].spans, a) })
}

// declareSets decides which peer sets the expression needs, and adds them to f.sets. Later calls do nothing.
func (f *setExpr) declareSets(sets peerSets) {
	if f.sets != nil {
		return
	}

	f.sets = map[string]*peerSet{}
	f.known = slices.DeleteFunc(slices.Clone(f.terms), func(t term) bool {
		return t.set != "" && sets[t.set].without == knownAddresses
	})

	spans, wider := f.spans(f.terms, sets), f.spans(f.known, sets)
	f.everywhere = slices.Equal(spans, allAddresses())
	f.ranges = f.addRanges(spans)
	if !slices.Equal(spans, wider) {
		f.hasWider, f.widerRanges = true, f.addRanges(wider)
	}

	// The pods and nodes that deviate from their range go into "except" if the expression is false for them, and into
	// "also" if it is true.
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

// addRanges declares a peer set for the ranges and returns its name, or "" if they are empty or cover all addresses.
func (f *setExpr) addRanges(spans []nft.Range) (name string) {
	if len(spans) > 0 && !slices.Equal(spans, allAddresses()) {
		name = nameFor("blocks", query{spans: spans}.String())
		f.sets[name] = &peerSet{spans: spans}
	}
	return name
}

// singles returns the set of single addresses that a term depends on: its members, or the holes in its ranges.
// It returns nil if the term has no such set.
func (t term) singles(sets peerSets) *peerSet {
	g := sets[t.set]
	if g == nil || g.query != nil {
		return g
	}
	return sets[string(g.without)]
}

// mayDecide reports whether f can have the value holds at the term's single addresses. At a hole, later terms decide,
// so either value is possible.
func (t term) mayDecide(f *setExpr, holds bool, sets peerSets) bool {
	return t.singles(sets) != nil && (sets[t.set].without != "" || (t.action == f.result) == holds)
}

func allAddresses() []nft.Range {
	return []nft.Range{nft.RangeOf(netip.MustParsePrefix("0.0.0.0/0")), nft.RangeOf(netip.MustParsePrefix("::/0"))}
}

// spans returns the address ranges for which holdsByRanges is true.
func (f *setExpr) spans(terms []term, sets peerSets) (spans []nft.Range) {
	// The result can change only where a range starts or ends.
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

	values := f.valuesAt(starts, terms, sets)
	for i, first := range starts {
		last := all[1].Last
		if i+1 < len(starts) {
			last = cmp.Or(starts[i+1].Prev(), all[0].Last) // IPv6 begins where IPv4 ends
		}
		if values[i] {
			spans = append(spans, nft.Range{First: first, Last: last})
		}
	}

	return nft.Merge(spans)
}

// valuesAt returns holdsByRanges for each of the sorted addresses. It visits only the addresses within each term, and
// takes the last term first, so that earlier ones overwrite it.
func (f *setExpr) valuesAt(addresses []netip.Addr, terms []term, sets peerSets) []bool {
	values := slices.Repeat([]bool{f.result == Pass}, len(addresses))
	for _, t := range slices.Backward(terms) {
		spans := allAddresses()
		if t.set != "" {
			spans = sets[t.set].spans
		}

		for _, s := range spans {
			i, _ := slices.BinarySearchFunc(addresses, s.First, netip.Addr.Compare)
			for ; i < len(addresses) && s.Contains(addresses[i]); i++ {
				values[i] = t.action == f.result
			}
		}
	}
	return values
}

// deriveSet updates the "except" or "also" set of an expression. Its members are the pod and node IPs where the
// expression differs from the surrounding range. The sets of the terms must be up to date. old is nil for a new set,
// and many means that too many addresses have changed to edit it.
func (x *index) deriveSet(q *query, old *peerSet, sets peerSets, many bool) *peerSet {
	f := q.expr
	appendMember := func(members []netip.AddrPort, a netip.Addr) []netip.AddrPort {
		contains := func(name string) bool { return sets.hasAddress(name, a) }
		if f.holds(f.known, contains) == q.holds && f.holdsByRanges(f.known, sets, a) != q.holds {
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
		return x.editSet(old, appendMember)
	}

	var members []netip.AddrPort
	seen := map[netip.Addr]bool{}
	for _, t := range f.known {
		if !t.mayDecide(f, q.holds, sets) {
			continue
		}
		for _, m := range t.singles(sets).members {
			if !seen[m.Addr()] {
				seen[m.Addr()] = true
				members = appendMember(members, m.Addr())
			}
		}
	}

	slices.SortFunc(members, netip.AddrPort.Compare)
	return &peerSet{query: q, members: members}
}
