package policy

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
)

// A portTree holds the precomputed result of a long [tierChain] as peer sets, so that a packet's cost does not depend
// on the number of rules. It is only an optimization, and either part is dropped if its sets grow too large.
type portTree struct {
	name     string    // empty if both parts are missing
	anyPort  *setExpr  // the peers whose result is Pass on every port, or nil
	segments []segment // sorted; if there are any, they replace the tier rules
}

// A segment is a range of ports that the same tier rules match. The segments of a protocol cover all its ports.
type segment struct {
	protocol    Protocol // 0: all protocols that have no segments of their own
	first, last uint16
	exprs       [2]*setExpr // the peers that get Pass, and those that get Accept (or nil); all others are denied
}

const lastPort = math.MaxUint16

// These are the limits for the port trees of a node. Their sets also have the same budget as a namespace.
const (
	shortTier    = 4         // up to this many tier rules are just as fast without a port tree
	planningWork = 2_000_000 // limits the sum of the squared lengths of the tier chains
	maxSegments  = 2000
)

// A treePlan holds the candidate parts of a port tree. The budget decides which of them are used.
type treePlan struct {
	anyPort  *setExpr
	segments []segment
	exprs    map[string]*setExpr // of the segments, by name
	sets     peerSets            // of the tier rules, without members

	segmentsFit bool // the segments are within the limits
}

// planTrees returns a plan for each tier chain that needs one, reusing the known plans. Shorter chains are planned
// first, so it is the longest ones that run into the limits.
func planTrees(chains map[string]*tierChain, sets map[string]*peerSet, known map[string]*treePlan,
) map[string]*treePlan {
	plans := map[string]*treePlan{}
	shortestFirst := slices.SortedFunc(maps.Values(chains), func(a, b *tierChain) int {
		return cmp.Or(cmp.Compare(len(a.tierRules), len(b.tierRules)), cmp.Compare(a.name, b.name))
	})

	var work, segments int
	for _, s := range shortestFirst {
		if len(s.tierRules) <= shortTier {
			continue
		}

		p := known[s.name]
		if p == nil {
			p = newTreePlan(s.tierRules, sets)
		}
		plans[s.name] = p
		p.segmentsFit = false

		named := slices.ContainsFunc(s.tierRules, p.hasPortsOfPeers)
		work += len(s.tierRules) * len(s.tierRules)
		if named || work > planningWork || segments > maxSegments {
			continue
		}

		if p.segments == nil {
			p.splitPorts(s.tierRules)
		}
		segments += len(p.segments)
		p.segmentsFit = segments <= maxSegments
	}

	return plans
}

func newTreePlan(tierRules []tierRule, sets peerSets) *treePlan {
	p := &treePlan{exprs: map[string]*setExpr{}, sets: map[string]*peerSet{}}
	for _, s := range tierRules {
		sets.copyTo(p.sets, s.match.set)
	}
	p.anyPort = exprFor(Pass, termsForAnyPort(tierRules), map[string]*setExpr{})
	return p
}

// hasPortsOfPeers reports whether a tier rule has a named egress port. Segments cannot express that, because the port
// number depends on the peer.
func (p *treePlan) hasPortsOfPeers(s tierRule) bool {
	return s.match.set != "" && p.sets[s.match.set].hasPorts()
}

// splitPorts splits the ports into ranges that match the same rules, and stores them in p.segments.
func (p *treePlan) splitPorts(tierRules []tierRule) {
	// A segment can start at port 0, at a rule's first port, or just after its last one.
	starts := map[Protocol][]int{0: {0}}
	for _, s := range tierRules {
		g := s.match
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
			s := segment{protocol: protocol, first: uint16(first), last: lastPort, exprs: [2]*setExpr{
				exprFor(Pass, terms, p.exprs), exprFor(Accept, terms, p.exprs),
			}}

			if first > 0 {
				previous := &p.segments[len(p.segments)-1]
				if previous.exprs == s.exprs {
					continue // same result, so the previous segment covers these ports too
				}
				previous.last = s.first - 1
			}
			p.segments = append(p.segments, s)
		}
	}
}

// termsForAnyPort returns terms that yield Pass only for peers that the tier rules pass on every port.
func termsForAnyPort(tierRules []tierRule) (terms []term) {
	for _, s := range tierRules {
		if t := s.term(); s.match.protocol == 0 || t.action != Pass {
			terms = append(terms, t)
		}
	}
	return terms
}

// termsAt returns the terms of the tier rules that match a port.
func termsAt(tierRules []tierRule, protocol Protocol, port uint16) (terms []term) {
	for _, s := range tierRules {
		if s.match.hasPort(protocol, port) {
			terms = append(terms, s.term())
		}
	}
	return terms
}

func (s tierRule) term() term {
	if s.action == Accept && s.policy.tier() == Baseline {
		return term{s.match.set, Pass} // in the last tier, Accept and Pass have the same effect
	}
	return term{s.match.set, s.action}
}

// A treePart identifies one part of a tier chain's port tree: anyPort or the segments.
type treePart struct {
	tierChain string
	kind      int
}

// These are the kinds of parts.
const (
	anyPortPart = iota
	segmentsPart
)

// partsInBudget returns the parts whose sets fit the budget. Smaller parts are admitted first, and an expression that
// several parts share counts once.
func (x *index) partsInBudget() map[treePart]bool {
	needs := map[treePart][]*setExpr{}
	for name, p := range x.plans {
		needs[treePart{name, anyPortPart}] = []*setExpr{p.anyPort}
		if p.segmentsFit {
			needs[treePart{name, segmentsPart}] = slices.Collect(maps.Values(p.exprs))
		}
	}

	costs := map[string]cost{}
	sizes := map[treePart]int{}
	for part, exprs := range needs {
		for _, f := range exprs {
			if costs[f.name] == (cost{}) {
				costs[f.name] = x.costOfExpr(f, x.plans[part.tierChain].sets)
			}
			sizes[part] += costs[f.name][comparisons]
		}
	}

	limit, _ := x.limits()
	inBudget, used := map[treePart]bool{}, cost{}
	smallestFirst := slices.SortedFunc(maps.Keys(needs), func(a, b treePart) int {
		return cmp.Or(cmp.Compare(sizes[a], sizes[b]), cmp.Compare(a.tierChain, b.tierChain), cmp.Compare(a.kind, b.kind))
	})
	for _, part := range smallestFirst {
		total := used
		for _, f := range needs[part] {
			total = total.plus(costs[f.name])
		}

		if _, share := total.largestShare(limit); share <= 1 {
			inBudget[part] = true
			used = total
			for _, f := range needs[part] {
				delete(costs, f.name) // paid for, so later parts get it for free
			}
		}
	}

	return inBudget
}

// costOfExpr returns an upper bound for the cost of an expression, without building its peer sets.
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
		c.segments = p.segments
		exprs = slices.Collect(maps.Values(p.exprs))
	}

	singleLeaf := c.segments != nil && len(c.segments) <= branches
	if inBudget[treePart{tierChain, anyPortPart}] && !singleLeaf {
		c.anyPort = p.anyPort
		exprs = append(exprs, p.anyPort)
	}

	for _, f := range exprs {
		f.declareSets(p.sets)
		maps.Copy(sets, f.sets)
	}

	if exprs != nil {
		c.name = nameFor("shortcut", fmt.Sprint(tierChain, c.anyPort != nil, c.segments != nil))
	}
	return c
}
