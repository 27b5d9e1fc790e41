package policy

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
)

// A portTree has the result of a long [tierChain] as sets of peers, so that the cost of a packet does not depend on the
// number of rules. It only repeats what they decide, and each part is dropped when its sets grow too large.
type portTree struct {
	name     string    // "" without both parts
	anyPort  *setExpr  // the peers that pass on all ports, or nil
	segments []segment // sorted; if there are any, they take the place of the tier rules
}

// A segment is a range of ports that the same tier rules match. The segments of a protocol cover all its ports.
type segment struct {
	protocol    Protocol // 0: those without segments of their own
	first, last uint16
	exprs       [2]*setExpr // for Pass, and for Accept or nil; the other peers are denied
}

const lastPort = math.MaxUint16

// These are the limits for the port trees of a node. Their sets also have the same budget as a namespace.
const (
	shortTier    = 4         // so many are as fast without a port tree
	planningWork = 2_000_000 // the squares of the numbers of tier rules
	mostSegments = 2000
)

// A treePlan has the parts of a port tree before the budget has chosen among them.
type treePlan struct {
	anyPort  *setExpr
	segments []segment
	exprs    map[string]*setExpr // of the segments, by name
	sets     peerSets            // of the tier rules, without members

	whole bool // the segments are within the limits
}

// planTrees returns the plans for the tier chains that need one. The short ones come first.
func planTrees(chains map[string]*tierChain, sets map[string]*peerSet, known map[string]*treePlan,
) map[string]*treePlan {
	plans, work, segments := map[string]*treePlan{}, 0, 0
	for _, s := range slices.SortedFunc(maps.Values(chains), func(a, b *tierChain) int {
		return cmp.Or(cmp.Compare(len(a.tierRules), len(b.tierRules)), cmp.Compare(a.name, b.name))
	}) {
		if len(s.tierRules) <= shortTier {
			continue
		}
		p := known[s.name]
		if p == nil {
			p = newTreePlan(s.tierRules, sets)
		}
		plans[s.name], p.whole = p, false
		named := slices.ContainsFunc(s.tierRules, p.hasPortsOfPeers)
		work += len(s.tierRules) * len(s.tierRules)
		if named || work > planningWork || segments > mostSegments {
			continue
		}
		if p.segments == nil {
			p.divide(s.tierRules)
		}
		segments += len(p.segments)
		p.whole = segments <= mostSegments
	}
	return plans
}

func newTreePlan(tierRules []tierRule, sets peerSets) *treePlan {
	p := &treePlan{exprs: map[string]*setExpr{}, sets: map[string]*peerSet{}}
	for _, s := range tierRules {
		sets.copyTo(p.sets, s.with.set)
	}
	p.anyPort = exprFor(Pass, termsForAnyPort(tierRules), map[string]*setExpr{})
	return p
}

// hasPortsOfPeers reports whether a tier rule is for a named port of egress, which segments cannot express.
func (p *treePlan) hasPortsOfPeers(s tierRule) bool {
	return s.with.set != "" && p.sets[s.with.set].hasPorts()
}

// divide finds the segments.
func (p *treePlan) divide(tierRules []tierRule) {
	starts := map[Protocol][]int{0: {0}}
	for _, s := range tierRules {
		g := s.with
		starts[g.protocol] = append(starts[g.protocol], 0)
		if g.first != 0 {
			starts[g.protocol] = append(starts[g.protocol], int(g.first), int(g.last)+1)
		}
	}
	for _, protocol := range slices.Sorted(maps.Keys(starts)) {
		for _, first := range slices.Compact(slices.Sorted(slices.Values(starts[protocol]))) {
			if first > lastPort {
				break
			}
			terms := termsAt(tierRules, protocol, uint16(first))
			s := segment{protocol, uint16(first), lastPort, [2]*setExpr{
				exprFor(Pass, terms, p.exprs), exprFor(Accept, terms, p.exprs),
			}}
			if first > 0 {
				previous := &p.segments[len(p.segments)-1]
				if previous.exprs == s.exprs {
					continue
				}
				previous.last = s.first - 1
			}
			p.segments = append(p.segments, s)
		}
	}
}

// termsForAnyPort returns terms whose result is Pass only if the tier rules have it on each port.
func termsForAnyPort(tierRules []tierRule) (terms []term) {
	for _, s := range tierRules {
		if t := s.term(); s.with.protocol == 0 || t.action != Pass {
			terms = append(terms, t)
		}
	}
	return terms
}

// termsAt returns the tier rules for a port.
func termsAt(tierRules []tierRule, protocol Protocol, port uint16) (terms []term) {
	for _, s := range tierRules {
		if s.with.hasPort(protocol, port) {
			terms = append(terms, s.term())
		}
	}
	return terms
}

func (s tierRule) term() term {
	if s.action == Accept && s.policy.tier() == Baseline {
		return term{s.with.set, Pass} // the same in the last tier
	}
	return term{s.with.set, s.action}
}

// A treePart names anyPort or the segments of the port tree of a tier chain.
type treePart struct {
	tierChain string
	kind      int
}

// These are the kinds of parts.
const (
	anyPortPart = iota
	segmentsPart
)

// partsInBudget returns the parts whose sets fit into the budget. The small ones come first, and an expression counts
// once.
func (x *index) partsInBudget() map[treePart]bool {
	costs, needs, sizes := map[string]cost{}, map[treePart][]*setExpr{}, map[treePart]int{}
	for name, p := range x.plans {
		needs[treePart{name, anyPortPart}] = []*setExpr{p.anyPort}
		if p.whole {
			needs[treePart{name, segmentsPart}] = slices.Collect(maps.Values(p.exprs))
		}
	}
	for of, exprs := range needs {
		for _, f := range exprs {
			if costs[f.name] == (cost{}) {
				costs[f.name] = x.costOfExpr(f, x.plans[of.tierChain].sets)
			}
			sizes[of] += costs[f.name][comparisons]
		}
	}
	limit, _ := x.limits()
	inBudget, used := map[treePart]bool{}, cost{}
	for _, of := range slices.SortedFunc(maps.Keys(needs), func(a, b treePart) int {
		return cmp.Or(cmp.Compare(sizes[a], sizes[b]), cmp.Compare(a.tierChain, b.tierChain), cmp.Compare(a.kind, b.kind))
	}) {
		total := used
		for _, f := range needs[of] {
			total = total.plus(costs[f.name])
		}
		if _, share := total.share(limit); share <= 1 {
			inBudget[of], used = true, total
			for _, f := range needs[of] {
				delete(costs, f.name)
			}
		}
	}
	return inBudget
}

// costOfExpr returns an upper bound, without building the peer sets.
func (x *index) costOfExpr(f *setExpr, sets map[string]*peerSet) cost {
	members, bounds := 0, 0
	for _, t := range f.terms {
		if m := x.setCosts[t.set]; m != nil {
			members += m.elements
		} else if t.set != "" {
			bounds += 2 * len(sets[t.set].spans)
		}
		if t.set != "" && sets[t.set].without == nodeAddresses {
			members += x.reserved
		}
	}
	size := bounds + min(members, x.countHoles(knownAddresses))
	return cost{setCount: 1, elements: size, comparisons: members + size*len(f.terms)}
}

// portTree returns the parts of the plan that are in the budget, and adds the peer sets that they need. p may be nil.
func (p *treePlan) portTree(tierChain string, inBudget map[treePart]bool, sets map[string]*peerSet) (c portTree) {
	var exprs []*setExpr
	if inBudget[treePart{tierChain, segmentsPart}] {
		c.segments, exprs = p.segments, slices.Collect(maps.Values(p.exprs))
	}
	if inBudget[treePart{tierChain, anyPortPart}] && (c.segments == nil || len(c.segments) > branches) {
		c.anyPort, exprs = p.anyPort, append(exprs, p.anyPort)
	}
	for _, f := range exprs {
		f.solve(p.sets)
		maps.Copy(sets, f.sets)
	}
	if exprs != nil {
		c.name = nameFor("shortcut", fmt.Sprint(tierChain, c.anyPort != nil, c.segments != nil))
	}
	return c
}
