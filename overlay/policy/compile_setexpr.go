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
	content := []byte(result)
	for _, t := range terms {
		content = append(append(append(content, ' '), t.set...), t.action...)
	}
	name := nameFor("", string(content))
	if known[name] == nil {
		known[name] = &setExpr{name: name, terms: terms, result: result}
	}
	return known[name]
}

// holds evaluates the expression for an address that is in the peer sets for which has returns true.
func (f *setExpr) holds(has func(set string) bool) bool {
	for _, t := range f.terms {
		if t.set == "" || has(t.set) {
			return t.action == f.result
		}
	}
	return f.result == Pass
}

// holdsByRanges evaluates the expression for an address that is not of a pod or node.
func (f *setExpr) holdsByRanges(sets map[string]*peerSet, a netip.Addr) bool {
	return f.holds(func(name string) bool { return covers(sets[name].spans, a) })
}

// solve declares the peer sets of the expression, once.
func (f *setExpr) solve(sets map[string]*peerSet) {
	if f.sets != nil {
		return
	}
	f.sets = map[string]*peerSet{}
	spans := f.spans(sets)
	f.everywhere = slices.Equal(spans, allAddresses())
	if !f.everywhere && len(spans) > 0 {
		f.ranges = nameFor("blocks", query{spans: spans}.String())
		f.sets[f.ranges] = &peerSet{spans: spans}
	}
	for _, t := range f.terms {
		switch {
		case t.set == "" || sets[t.set].query == nil:
		case t.action != f.result && len(spans) > 0 && f.except == "":
			f.except = "except" + f.name
			f.sets[f.except] = &peerSet{query: &query{expr: f}}
		case t.action == f.result && !f.everywhere && f.also == "":
			f.also = "also" + f.name
			f.sets[f.also] = &peerSet{query: &query{expr: f, holds: true}}
		}
	}
}

func allAddresses() []nft.Range {
	return []nft.Range{nft.RangeOf(netip.MustParsePrefix("0.0.0.0/0")), nft.RangeOf(netip.MustParsePrefix("::/0"))}
}

// spans returns the addresses for which the expression holds by ranges.
func (f *setExpr) spans(sets map[string]*peerSet) (spans []nft.Range) {
	all := allAddresses()
	starts := []netip.Addr{all[0].First, all[1].First}
	for _, t := range f.terms {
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
		if f.holdsByRanges(sets, first) {
			spans = append(spans, nft.Range{First: first, Last: last})
		}
	}
	return nft.Merge(spans)
}

// derive brings a peer set of an expression up to date, after those of its terms. old is nil for a new one.
// Its members are the addresses of pods and nodes for which the expression differs from their range.
func (x *index) derive(q *query, old *peerSet, sets map[string]*peerSet, many bool) *peerSet {
	f := q.expr
	appendMember := func(members []netip.AddrPort, a netip.Addr) []netip.AddrPort {
		if f.holds(func(name string) bool { return sets[name].hasAddress(a) }) == q.holds &&
			f.holdsByRanges(sets, a) != q.holds {
			return append(members, netip.AddrPortFrom(a, 0))
		}
		return members
	}
	changed := func(t term) bool { return sets[t.set] != x.rules.sets[t.set] }
	if old != nil && !slices.ContainsFunc(f.terms, changed) {
		return old
	}
	if old != nil && !many {
		return x.edit(old, appendMember)
	}
	var members []netip.AddrPort
	seen := map[netip.Addr]bool{}
	for _, t := range f.terms {
		if t.set == "" || (t.action == f.result) != q.holds {
			continue
		}
		for _, m := range sets[t.set].members {
			if !seen[m.Addr()] {
				seen[m.Addr()], members = true, appendMember(members, m.Addr())
			}
		}
	}
	slices.SortFunc(members, netip.AddrPort.Compare)
	return &peerSet{query: q, members: members}
}
