package policy

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"slices"
)

// A shortcut accepts the allowed packets of a pod with many cluster rules, at a cost that does not depend on their
// number. For each range of ports, it has the result of all tiers as sets of peers.
//
// It only repeats what the ordered steps decide, and a packet that it does not accept goes on to them. So it may be
// incomplete, and it is the first thing to go when a node is short of room.
type shortcut struct {
	name     string    // "" without segments
	segments []segment // sorted
}

// A segment is a range of ports that the same steps match. The segments of a protocol cover all its ports.
type segment struct {
	protocol    Protocol // 0: those without segments of their own
	first, last uint16
	*formula    // nil: the shortcut does not accept anything
}

// A formula has the steps and grants of a segment without their ports.
type formula struct {
	name  string
	terms []term

	// The rest is set by solve. An address is allowed if it is in the ranges and not in except, or if it is in also.
	// Either is one look at a set that can change, so a commit cannot make the result a mix of two states.
	solved       bool
	everywhere   bool   // the ranges have all addresses
	ranges       string // the names of groups; "": empty
	except, also string
	groups       map[string]*group
}

type term struct {
	group  string // "": all addresses
	action Action
	lower  bool // not of the tier Admin
}

const lastPort = math.MaxUint16

// These are the limits for the shortcuts of a node. They also have a budget like that of a namespace.
const (
	fewSteps     = 4         // of cluster policies; so many are as fast without a shortcut
	planningWork = 5_000_000 // steps times segments
	mostSegments = 2000
)

// A plan has the segments of a chain before the budget has chosen among their formulas.
type plan struct {
	segments []segment
	groups   map[string]*group // of the terms, without members
}

// planAll returns the plans for the chains that need one, as far as the limits allow. The small chains come first.
func planAll(chains map[string]*chain, groups map[string]*group, known map[string]*plan) map[string]*plan {
	work := map[string]int{}
	for name, c := range chains {
		if steps, own := c.layers.size(); steps > fewSteps {
			work[name] = (steps + own) * (2*(steps+own) + 4)
		}
	}
	plans, spent, segments := map[string]*plan{}, 0, 0
	for _, name := range slices.SortedFunc(maps.Keys(work), func(a, b string) int {
		return cmp.Or(cmp.Compare(work[a], work[b]), cmp.Compare(a, b))
	}) {
		if spent += work[name]; spent > planningWork {
			break
		}
		p := known[name]
		if p == nil {
			p = newPlan(chains[name].layers, groups)
		}
		if segments += len(p.segments); segments > mostSegments {
			break
		}
		plans[name] = p
	}
	return plans
}

// size returns the numbers of steps and of grants.
func (l layers) size() (steps, own int) {
	if l.own != nil {
		own = len(l.own.grants)
	}
	return len(l.admin.all()) + len(l.baseline.all()), own
}

// each yields all tiers as one list. lower is false in the tier Admin.
func (l layers) each(yield func(g grant, action Action, lower bool)) {
	for _, of := range []*stack{l.admin, l.baseline} {
		for _, s := range of.all() {
			yield(s.with, s.action, of == l.baseline)
		}
	}
	if l.own != nil {
		for _, g := range l.own.grants {
			yield(g, Accept, true)
		}
		yield(grant{}, Deny, true)
	}
}

func newPlan(l layers, groups map[string]*group) *plan {
	p, starts := &plan{groups: map[string]*group{}}, map[Protocol][]int{0: {0}}
	l.each(func(g grant, _ Action, _ bool) {
		if starts[g.protocol] = append(starts[g.protocol], 0); g.first != 0 {
			starts[g.protocol] = append(starts[g.protocol], int(g.first), int(g.last)+1)
		}
		if g.group != "" {
			p.groups[g.group] = groups[g.group]
		}
	})
	formulas := map[string]*formula{}
	for _, protocol := range slices.Sorted(maps.Keys(starts)) {
		for _, first := range slices.Compact(slices.Sorted(slices.Values(starts[protocol]))) {
			if first > lastPort {
				break
			}
			f := p.formulaAt(l, protocol, uint16(first))
			if f != nil {
				formulas[f.name] = cmp.Or(formulas[f.name], f)
				f = formulas[f.name]
			}
			if n := len(p.segments) - 1; first > 0 && p.segments[n].formula == f {
				continue
			} else if first > 0 {
				p.segments[n].last = uint16(first - 1)
			}
			p.segments = append(p.segments, segment{protocol, uint16(first), lastPort, f})
		}
	}
	return p
}

// formulaAt returns the formula for a port, or nil if nothing is allowed there.
func (p *plan) formulaAt(l layers, protocol Protocol, port uint16) *formula {
	var terms []term
	var content []byte
	l.each(func(g grant, action Action, lower bool) {
		if !g.hasPort(protocol, port) {
			return
		}
		if g.group != "" && p.groups[g.group].hasPorts() { // each peer has its own port, so the steps must decide
			if action == Accept {
				return
			}
			action = Deny
		}
		terms = append(terms, term{g.group, action, lower})
		content = fmt.Append(append(append(content, g.group...), action...), lower)
	})
	if l.own != nil && !slices.ContainsFunc(terms, func(t term) bool { return t.action == Accept }) {
		return nil
	}
	return &formula{name: nameFor("", string(content)), terms: terms}
}

// allows evaluates the formula for an address that is in the groups for which has returns true.
func (f *formula) allows(has func(group string) bool) bool {
	passed := false
	for _, t := range f.terms {
		switch {
		case passed && !t.lower, t.group != "" && !has(t.group):
		case t.action == Pass && !t.lower:
			passed = true
		default:
			return t.action != Deny
		}
	}
	return true
}

// byRanges evaluates the formula for an address that is not of a pod or node.
func (f *formula) byRanges(groups map[string]*group, a netip.Addr) bool {
	return f.allows(func(name string) bool { return covers(groups[name].spans, a) })
}

// afford returns the names of the formulas whose sets fit into the budget. The small ones come first.
func (x *index) afford() map[string]bool {
	costs := map[string]cost{}
	for _, p := range x.plans {
		for _, s := range p.segments {
			if s.formula == nil || costs[s.name] != (cost{}) {
				continue
			}
			members, bounds := 0, 0
			for _, t := range s.terms {
				if m := x.meters[t.group]; m != nil {
					members += m.elements
				} else if t.group != "" {
					bounds += 2 * len(p.groups[t.group].spans)
				}
			}
			size := bounds + min(members, x.addresses+len(x.nodesAt))
			costs[s.name] = cost{peerSets: 1, elements: size, comparisons: members + size*len(s.terms)}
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

// shortcut returns the afforded part of the plan, and adds the groups that it needs. p may be nil.
func (p *plan) shortcut(afforded map[string]bool, groups map[string]*group) (c shortcut) {
	if p == nil {
		return c
	}
	var content []byte
	useful := false
	for _, s := range p.segments {
		content = fmt.Appendf(content, "%d %d ", s.protocol, s.first)
		if s.formula != nil && afforded[s.name] {
			s.solve(p.groups)
			maps.Copy(groups, s.groups)
			content, useful = append(content, s.name...), true
		} else {
			s.formula = nil
		}
		c.segments = append(c.segments, s)
	}
	if !useful {
		return shortcut{}
	}
	c.name = nameFor("", string(content))
	return c
}

// solve finds the ranges, and declares the groups of a formula.
func (f *formula) solve(groups map[string]*group) {
	if f.solved {
		return
	}
	f.solved, f.groups = true, map[string]*group{}
	all := []span{spanOf(netip.MustParsePrefix("0.0.0.0/0")), spanOf(netip.MustParsePrefix("::/0"))}
	starts, actions := []netip.Addr{all[0].first, all[1].first}, map[Action]bool{}
	for _, t := range f.terms {
		if t.group == "" {
			continue
		}
		actions[t.action] = actions[t.action] || groups[t.group].query != nil
		for _, s := range groups[t.group].spans {
			if starts = append(starts, s.first); s.last.Next().IsValid() {
				starts = append(starts, s.last.Next())
			}
		}
	}
	slices.SortFunc(starts, netip.Addr.Compare)
	starts = slices.Compact(starts)
	var allowed []span
	for i, first := range starts {
		last := all[1].last
		if i+1 < len(starts) {
			last = cmp.Or(starts[i+1].Prev(), all[0].last) // IPv6 begins where IPv4 ends
		}
		if f.byRanges(groups, first) {
			allowed = append(allowed, span{first, last})
		}
	}
	allowed = merge(allowed)
	if f.everywhere = slices.Equal(allowed, all); !f.everywhere && len(allowed) > 0 {
		f.ranges = nameFor("blocks", query{spans: allowed}.String())
		f.groups[f.ranges] = &group{spans: allowed}
	}
	if len(allowed) > 0 && (actions[Deny] || actions[Pass]) {
		f.except = "except" + f.name
		f.groups[f.except] = &group{query: &query{formula: f}}
	}
	if !f.everywhere && (actions[Accept] || actions[Pass]) {
		f.also = "also" + f.name
		f.groups[f.also] = &group{query: &query{formula: f, allowed: true}}
	}
}

// derive brings a group of a formula up to date, after the groups of its terms. old is nil for a new group.
// Its members are the addresses of pods and nodes for which the formula does not have the result of their range.
func (x *index) derive(q *query, old *group, groups map[string]*group, many bool) *group {
	f := q.formula
	appendMember := func(members []netip.AddrPort, a netip.Addr) []netip.AddrPort {
		if f.byRanges(groups, a) != q.allowed &&
			f.allows(func(name string) bool { return groups[name].hasAddress(a) }) == q.allowed {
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
		if t.group == "" || t.action == Deny && q.allowed || t.action == Accept && !q.allowed {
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
