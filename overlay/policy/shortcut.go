package policy

import (
	"cmp"
	"maps"
	"math"
	"slices"
)

// A shortcut has the result of a long [stack] as sets of peers, for each range of ports. So the cost of an allowed
// packet does not depend on the number of steps.
//
// It only repeats what the steps decide, and the packets that it does not match go on to them. So it may be incomplete,
// and it gives way when its sets grow too large.
type shortcut struct {
	name     string    // "" without segments
	anyPort  *formula  // the peers that pass on all ports, so they skip the search for a segment; may be nil
	segments []segment // sorted
}

// A segment is a range of ports that the same steps match. The segments of a protocol cover all its ports.
type segment struct {
	protocol    Protocol // 0: those without segments of their own
	first, last uint16
	formulas    [2]*formula // for Pass and for Accept; each may be nil
}

const lastPort = math.MaxUint16

// These are the limits for the shortcuts of a node. Their sets also have a budget like that of a namespace.
const (
	fewSteps     = 4         // so many are as fast without a shortcut
	planningWork = 2_000_000 // the squares of the numbers of steps
	mostSegments = 2000
)

// A plan has the segments of a stack before the budget has chosen among their formulas.
type plan struct {
	anyPort  *formula
	segments []segment
	formulas map[string]*formula // of these, by name
	groups   map[string]*group   // of the steps, without members
}

// planAll returns the plans for the stacks that need one, as far as the limits allow. The short stacks come first.
func planAll(stacks map[string]*stack, groups map[string]*group, known map[string]*plan) map[string]*plan {
	plans, work, segments := map[string]*plan{}, 0, 0
	for _, s := range slices.SortedFunc(maps.Values(stacks), func(a, b *stack) int {
		return cmp.Or(cmp.Compare(len(a.steps), len(b.steps)), cmp.Compare(a.name, b.name))
	}) {
		if len(s.steps) <= fewSteps {
			continue
		}
		if work += len(s.steps) * len(s.steps); work > planningWork {
			break
		}
		p := known[s.name]
		if p == nil {
			p = newPlan(s.steps, groups)
		}
		if segments += len(p.segments); segments > mostSegments {
			break
		}
		plans[s.name] = p
	}
	return plans
}

func newPlan(steps []step, groups map[string]*group) *plan {
	p, starts := &plan{formulas: map[string]*formula{}, groups: map[string]*group{}}, map[Protocol][]int{0: {0}}
	for _, s := range steps {
		g := s.with
		if starts[g.protocol] = append(starts[g.protocol], 0); g.first != 0 {
			starts[g.protocol] = append(starts[g.protocol], int(g.first), int(g.last)+1)
		}
		if g.group != "" {
			p.groups[g.group] = groups[g.group]
		}
	}
	for _, protocol := range slices.Sorted(maps.Keys(starts)) {
		for _, first := range slices.Compact(slices.Sorted(slices.Values(starts[protocol]))) {
			if first > lastPort {
				break
			}
			terms := p.termsAt(steps, protocol, uint16(first))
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
	if len(p.segments) > branches {
		p.anyPort = formulaFor(Pass, p.termsForAnyPort(steps), p.formulas)
	}
	return p
}

// termsForAnyPort returns terms whose result is Pass only if the steps have it on each port.
func (p *plan) termsForAnyPort(steps []step) (terms []term) {
	for _, s := range steps {
		if t := p.termOf(s); s.with.protocol == 0 || t.action != Pass {
			terms = append(terms, t)
		}
	}
	return terms
}

// termsAt returns the steps for a port.
func (p *plan) termsAt(steps []step, protocol Protocol, port uint16) (terms []term) {
	for _, s := range steps {
		if s.with.hasPort(protocol, port) {
			terms = append(terms, p.termOf(s))
		}
	}
	return terms
}

func (p *plan) termOf(s step) term {
	switch group := s.with.group; {
	case group != "" && p.groups[group].hasPorts():
		return term{group, Deny} // each peer has its own port, so the shortcut leaves these peers to the steps
	case s.action == Accept && s.policy.tier() == Baseline:
		return term{group, Pass} // the same in the last tier
	}
	return term{s.with.group, s.action}
}

// afford returns the names of the formulas whose sets fit into the budget. The small ones come first.
func (x *index) afford() map[string]bool {
	costs := map[string]cost{}
	for _, p := range x.plans {
		for name, f := range p.formulas {
			costs[name] = x.costOfFormula(f, p.groups)
		}
	}
	limit, _ := x.limits()
	afforded, used := map[string]bool{}, cost{}
	for _, name := range slices.SortedFunc(maps.Keys(costs), func(a, b string) int {
		return cmp.Or(cmp.Compare(costs[a][comparisons], costs[b][comparisons]), cmp.Compare(a, b))
	}) {
		if _, part := used.plus(costs[name]).share(limit); part <= 1 {
			afforded[name], used = true, used.plus(costs[name])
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

// shortcut returns the afforded part of the plan for a stack, and adds the groups that it needs. p may be nil.
func (p *plan) shortcut(stack string, afforded map[string]bool, groups map[string]*group) (c shortcut) {
	if p == nil {
		return c
	}
	var content []byte
	take := func(f *formula) *formula {
		if f == nil || !afforded[f.name] {
			return nil
		}
		f.solve(p.groups)
		maps.Copy(groups, f.groups)
		content = append(content, f.name...)
		return f
	}
	c.anyPort = take(p.anyPort)
	for _, s := range p.segments {
		s.formulas = [2]*formula{take(s.formulas[0]), take(s.formulas[1])}
		c.segments = append(c.segments, s)
	}
	if content == nil {
		return shortcut{}
	}
	c.name = nameFor("shortcut", stack+string(content))
	return c
}
