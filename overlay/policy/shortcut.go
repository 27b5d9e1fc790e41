package policy

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
)

// A shortcut has the result of a long [stack] as sets of peers, so that the cost of a packet does not depend on the
// number of steps. It only repeats what the steps decide, and each part gives way when its sets grow too large.
type shortcut struct {
	name     string    // "" without both parts
	anyPort  *formula  // the peers that pass on all ports, or nil
	segments []segment // sorted; if there are any, they take the place of the steps
}

// A segment is a range of ports that the same steps match. The segments of a protocol cover all its ports.
type segment struct {
	protocol    Protocol // 0: those without segments of their own
	first, last uint16
	formulas    [2]*formula // for Pass, and for Accept or nil; the other peers are denied
}

const lastPort = math.MaxUint16

// These are the limits for the shortcuts of a node. Their sets also have the same budget as a namespace.
const (
	fewSteps     = 4         // so many are as fast without a shortcut
	planningWork = 2_000_000 // the squares of the numbers of steps
	mostSegments = 2000
)

// A plan has the parts of a shortcut before the budget has chosen among them.
type plan struct {
	anyPort  *formula
	segments []segment
	formulas map[string]*formula // of the segments, by name
	groups   map[string]*group   // of the steps, without members

	whole bool // the segments are within the limits
}

// planAll returns the plans for the stacks that need one. The short stacks come first.
func planAll(stacks map[string]*stack, groups map[string]*group, known map[string]*plan) map[string]*plan {
	plans, work, segments := map[string]*plan{}, 0, 0
	for _, s := range slices.SortedFunc(maps.Values(stacks), func(a, b *stack) int {
		return cmp.Or(cmp.Compare(len(a.steps), len(b.steps)), cmp.Compare(a.name, b.name))
	}) {
		if len(s.steps) <= fewSteps {
			continue
		}
		p := known[s.name]
		if p == nil {
			p = newPlan(s.steps, groups)
		}
		plans[s.name], p.whole = p, false
		named := slices.ContainsFunc(s.steps, p.hasPortsOfPeers)
		work += len(s.steps) * len(s.steps)
		if named || work > planningWork || segments > mostSegments {
			continue
		}
		if p.segments == nil {
			p.divide(s.steps)
		}
		segments += len(p.segments)
		p.whole = segments <= mostSegments
	}
	return plans
}

func newPlan(steps []step, groups map[string]*group) *plan {
	p := &plan{formulas: map[string]*formula{}, groups: map[string]*group{}}
	for _, s := range steps {
		if s.with.group != "" {
			p.groups[s.with.group] = groups[s.with.group]
		}
	}
	p.anyPort = formulaFor(Pass, termsForAnyPort(steps), map[string]*formula{})
	return p
}

// hasPortsOfPeers reports whether a step is for a named port of egress, which segments cannot express.
func (p *plan) hasPortsOfPeers(s step) bool {
	return s.with.group != "" && p.groups[s.with.group].hasPorts()
}

// divide finds the segments.
func (p *plan) divide(steps []step) {
	starts := map[Protocol][]int{0: {0}}
	for _, s := range steps {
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
			terms := termsAt(steps, protocol, uint16(first))
			s := segment{protocol, uint16(first), lastPort, [2]*formula{
				formulaFor(Pass, terms, p.formulas), formulaFor(Accept, terms, p.formulas),
			}}
			if first > 0 {
				previous := &p.segments[len(p.segments)-1]
				if previous.formulas == s.formulas {
					continue
				}
				previous.last = s.first - 1
			}
			p.segments = append(p.segments, s)
		}
	}
}

// termsForAnyPort returns terms whose result is Pass only if the steps have it on each port.
func termsForAnyPort(steps []step) (terms []term) {
	for _, s := range steps {
		if t := s.term(); s.with.protocol == 0 || t.action != Pass {
			terms = append(terms, t)
		}
	}
	return terms
}

// termsAt returns the steps for a port.
func termsAt(steps []step, protocol Protocol, port uint16) (terms []term) {
	for _, s := range steps {
		if s.with.hasPort(protocol, port) {
			terms = append(terms, s.term())
		}
	}
	return terms
}

func (s step) term() term {
	if s.action == Accept && s.policy.tier() == Baseline {
		return term{s.with.group, Pass} // the same in the last tier
	}
	return term{s.with.group, s.action}
}

// A part is a part of the shortcut of a stack.
type part struct {
	stack string
	kind  int
}

// These are the kinds of parts.
const (
	anyPortPart = iota
	segmentsPart
)

// afford returns the parts whose sets fit into the budget. The small ones come first, and a formula counts once.
func (x *index) afford() map[part]bool {
	costs, needs, sizes := map[string]cost{}, map[part][]*formula{}, map[part]int{}
	for name, p := range x.plans {
		needs[part{name, anyPortPart}] = []*formula{p.anyPort}
		if p.whole {
			needs[part{name, segmentsPart}] = slices.Collect(maps.Values(p.formulas))
		}
	}
	for of, formulas := range needs {
		for _, f := range formulas {
			if costs[f.name] == (cost{}) {
				costs[f.name] = x.costOfFormula(f, x.plans[of.stack].groups)
			}
			sizes[of] += costs[f.name][comparisons]
		}
	}
	limit, _ := x.limits()
	afforded, used := map[part]bool{}, cost{}
	for _, of := range slices.SortedFunc(maps.Keys(needs), func(a, b part) int {
		return cmp.Or(cmp.Compare(sizes[a], sizes[b]), cmp.Compare(a.stack, b.stack), cmp.Compare(a.kind, b.kind))
	}) {
		total := used
		for _, f := range needs[of] {
			total = total.plus(costs[f.name])
		}
		if _, share := total.share(limit); share <= 1 {
			afforded[of], used = true, total
			for _, f := range needs[of] {
				delete(costs, f.name)
			}
		}
	}
	return afforded
}

// costOfFormula returns an upper bound, without building the groups.
func (x *index) costOfFormula(f *formula, groups map[string]*group) cost {
	members, bounds := 0, 0
	for _, t := range f.terms {
		if m := x.meters[t.group]; m != nil {
			members += m.elements
		} else if t.group != "" {
			bounds += 2 * len(groups[t.group].spans)
		}
	}
	size := bounds + min(members, x.addresses+len(x.nodesAt))
	return cost{peerSets: 1, elements: size, comparisons: members + size*len(f.terms)}
}

// shortcut returns the afforded parts of the plan for a stack, and adds the groups that they need. p may be nil.
func (p *plan) shortcut(stack string, afforded map[part]bool, groups map[string]*group) (c shortcut) {
	var formulas []*formula
	if afforded[part{stack, segmentsPart}] {
		c.segments, formulas = p.segments, slices.Collect(maps.Values(p.formulas))
	}
	if afforded[part{stack, anyPortPart}] && (c.segments == nil || len(c.segments) > branches) {
		c.anyPort, formulas = p.anyPort, append(formulas, p.anyPort)
	}
	for _, f := range formulas {
		f.solve(p.groups)
		maps.Copy(groups, f.groups)
	}
	if formulas != nil {
		c.name = nameFor("shortcut", fmt.Sprint(stack, c.anyPort != nil, c.segments != nil))
	}
	return c
}
