package policy

import (
	"cmp"
	"fmt"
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
	segments []segment
	groups   map[string]*group // of the steps, without members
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
	p, starts := &plan{groups: map[string]*group{}}, map[Protocol][]int{0: {0}}
	for _, s := range steps {
		g := s.with
		if starts[g.protocol] = append(starts[g.protocol], 0); g.first != 0 {
			starts[g.protocol] = append(starts[g.protocol], int(g.first), int(g.last)+1)
		}
		if g.group != "" {
			p.groups[g.group] = groups[g.group]
		}
	}
	known := map[string]*formula{}
	for _, protocol := range slices.Sorted(maps.Keys(starts)) {
		for _, first := range slices.Compact(slices.Sorted(slices.Values(starts[protocol]))) {
			if first > lastPort {
				break
			}
			terms := p.termsAt(steps, protocol, uint16(first))
			s := segment{protocol, uint16(first), lastPort, [2]*formula{
				formulaFor(Pass, terms, known), formulaFor(Accept, terms, known),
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
	return p
}

// termsAt returns the steps for a port.
func (p *plan) termsAt(steps []step, protocol Protocol, port uint16) (terms []term) {
	for _, s := range steps {
		t := term{s.with.group, s.action}
		switch {
		case !s.with.hasPort(protocol, port):
			continue
		case t.group != "" && p.groups[t.group].hasPorts():
			t.action = Deny // each peer has its own port, so the shortcut leaves these peers to the steps
		case t.action == Accept && s.policy.tier() == Baseline:
			t.action = Pass // the same in the last tier
		}
		terms = append(terms, t)
	}
	return terms
}

// afford returns the names of the formulas whose sets fit into the budget. The small ones come first.
func (x *index) afford() map[string]bool {
	costs := map[string]cost{}
	for _, p := range x.plans {
		for _, s := range p.segments {
			for _, f := range s.formulas {
				if f != nil && costs[f.name] == (cost{}) {
					costs[f.name] = x.costOfFormula(f, p.groups)
				}
			}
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
	for _, s := range p.segments {
		for i, f := range s.formulas {
			if f == nil || !afforded[f.name] {
				s.formulas[i] = nil
				continue
			}
			f.solve(p.groups)
			maps.Copy(groups, f.groups)
			content = fmt.Appendf(content, "%d %d %s\n", s.protocol, s.first, f.name)
		}
		c.segments = append(c.segments, s)
	}
	if content == nil {
		return shortcut{}
	}
	c.name = nameFor("shortcut", stack+string(content))
	return c
}
