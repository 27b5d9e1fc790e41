package datapath

import (
	"cmp"
	"maps"
	"slices"
	"strings"
)

// Constraint is an entry of [Hook.Before] or [Hook.After].
type Constraint struct {
	Entrypoint  string
	Kind        Kind
	Owner, Hook string // the hook with the constraint
	After       bool   // an entry of After; otherwise of Before
	Target      string // "owner" or "owner/name", as written
}

// String renders the constraint as "acme/count before other".
func (c Constraint) String() string {
	return c.Owner + "/" + c.Hook + " " + c.side() + " " + c.Target
}

func (c Constraint) side() string {
	if c.After {
		return "after"
	}
	return "before"
}

// ofItself reports whether the hook names itself.
func (c Constraint) ofItself() bool { return c.Target == c.Owner+"/"+c.Hook }

// order sorts hooks of one entrypoint and kind. Of all orders that satisfy the constraints, it returns the
// lexicographically smallest, comparing hooks by priority, owner and name. It also returns the constraints that have
// no effect because they name absent hooks, or one CycleError for each group of hooks that cannot be ordered.
// The size of its graph is linear in the hooks and constraints.
func order(hooks []Hook) (sorted []Hook, ignored []Constraint, cycles []error) {
	ranked := slices.Clone(hooks)
	slices.SortStableFunc(ranked, func(a, b Hook) int {
		return cmp.Or(cmp.Compare(a.Priority, b.Priority), cmp.Compare(a.Owner, b.Owner), cmp.Compare(a.Name, b.Name))
	})

	g := newOrderGraph(ranked)
	ranks := g.sort()
	if len(ranks) < len(ranked) {
		return nil, nil, g.cycles(ranked)
	}

	for _, rank := range ranks {
		sorted = append(sorted, ranked[rank])
	}
	return sorted, g.ignored(), nil
}

// orderGraph has a node for each hook, numbered by rank. Further nodes follow for the targets of constraints: the
// begin and end of an owner, with its hooks between them, and absent hooks. Because absent hooks and owners have
// nodes, the hooks before them come before the hooks after them. They are not part of the resulting order.
type orderGraph struct {
	hooks  int // nodes with a lower number are hooks
	next   [][]edge
	ids    map[string]int // "owner/name" of hooks, present and absent
	owners map[string]*orderOwner
}

// orderOwner groups the hooks of one Hook.Owner, so that a constraint on all of them needs only one edge.
type orderOwner struct {
	begin, end    int        // the nodes before and after all its hooks
	members       []int      // hooks that are present
	before, after []ownOwner // members that run before, or after, all other members
}

// ownOwner is a hook with a constraint that names its own owner.
type ownOwner struct {
	rank       int
	constraint *Constraint
}

// edge leads to a node that comes later. Edges between an owner and its hooks do not have a constraint.
type edge struct {
	to         int
	constraint *Constraint
}

// newOrderGraph builds the graph of the hooks' constraints. A hook's rank is its index in ranked, which is the order
// that applies without constraints.
func newOrderGraph(ranked []Hook) *orderGraph {
	g := &orderGraph{
		hooks: len(ranked), next: make([][]edge, len(ranked)), ids: map[string]int{}, owners: map[string]*orderOwner{},
	}

	for rank := range ranked {
		g.addHook(rank, ranked[rank].ID(), ranked[rank].Owner)
	}
	for rank := range ranked {
		for _, target := range slices.Concat(ranked[rank].Before, ranked[rank].After) {
			g.addTarget(target)
		}
	}

	const before, after = false, true
	for rank := range ranked {
		for _, target := range ranked[rank].Before {
			g.constrain(&ranked[rank], rank, target, before)
		}
		for _, target := range ranked[rank].After {
			g.constrain(&ranked[rank], rank, target, after)
		}
	}
	for _, o := range g.owners {
		g.constrainOthers(o, o.before)
		g.constrainOthers(o, o.after)
	}
	return g
}

// addHook places a hook's node between its owner's begin and end nodes.
func (g *orderGraph) addHook(node int, id, owner string) {
	o := g.owner(owner)
	if node < g.hooks {
		o.members = append(o.members, node)
	}
	g.ids[id] = node
	g.addEdge(o.begin, node, nil)
	g.addEdge(node, o.end, nil)
}

func (g *orderGraph) owner(name string) *orderOwner {
	o := g.owners[name]
	if o == nil {
		o = &orderOwner{begin: g.addNode(), end: g.addNode()}
		g.addEdge(o.begin, o.end, nil)
		g.owners[name] = o
	}
	return o
}

// addTarget adds the nodes for a constraint's target, unless they exist.
func (g *orderGraph) addTarget(target string) {
	owner, _, isHook := strings.Cut(target, "/")
	g.owner(owner)
	if _, ok := g.ids[target]; isHook && !ok {
		g.addHook(g.addNode(), target, owner)
	}
}

func (g *orderGraph) addNode() int {
	g.next = append(g.next, nil)
	return len(g.next) - 1
}

func (g *orderGraph) addEdge(from, to int, c *Constraint) {
	g.next[from] = append(g.next[from], edge{to, c})
}

func (g *orderGraph) constrain(h *Hook, rank int, target string, after bool) {
	c := &Constraint{Entrypoint: h.Entrypoint, Kind: h.Kind, Owner: h.Owner, Hook: h.Name, After: after, Target: target}
	o := g.owners[target]
	id, isHook := g.ids[target]
	switch {
	case isHook:
		g.addConstraint(rank, id, id, c)
	case target != h.Owner:
		g.addConstraint(rank, o.begin, o.end, c)
	case after:
		o.after = append(o.after, ownOwner{rank, c})
	default:
		o.before = append(o.before, ownOwner{rank, c})
	}
}

// constrainOthers applies constraints of hooks that name their own owner. The hooks in asking run before, or after,
// all other members of the owner. A new node stands for the members without such a constraint, because the owner's
// begin and end would include the hook itself. Several hooks in asking contradict each other, so they become a cycle.
func (g *orderGraph) constrainOthers(o *orderOwner, asking []ownOwner) {
	if len(asking) == 0 {
		return
	}

	asks := map[int]bool{}
	for _, a := range asking {
		asks[a.rank] = true
	}

	others := g.addNode()
	for _, member := range o.members {
		switch {
		case asks[member]:
		case asking[0].constraint.After:
			g.addEdge(member, others, nil)
		default:
			g.addEdge(others, member, nil)
		}
	}

	for i, a := range asking {
		if len(asks) < len(o.members) {
			g.addConstraint(a.rank, others, others, a.constraint)
		}
		if next := asking[(i+1)%len(asking)].rank; next != a.rank {
			g.addConstraint(a.rank, next, next, a.constraint)
		}
	}
}

// addConstraint orders a hook before begin or, for an After constraint, after end.
func (g *orderGraph) addConstraint(rank, begin, end int, c *Constraint) {
	if c.After {
		g.addEdge(end, rank, c)
		return
	}
	g.addEdge(rank, begin, c)
}

// sort returns the hooks' ranks in topological order (Kahn's algorithm), omitting hooks in or after a cycle.
func (g *orderGraph) sort() []int {
	waits := make([]int, len(g.next))
	for _, edges := range g.next {
		for _, e := range edges {
			waits[e.to]++
		}
	}

	var order, ready []int // ready is sorted
	for node, n := range waits {
		if n == 0 {
			ready = append(ready, node)
		}
	}

	for len(ready) > 0 {
		node := ready[len(ready)-1]
		if node >= g.hooks { // take auxiliary nodes first, so that all hooks after them compete by rank
			ready = ready[:len(ready)-1]
		} else {
			node, ready = ready[0], ready[1:]
			order = append(order, node)
		}

		for _, e := range g.next[node] {
			waits[e.to]--
			if waits[e.to] == 0 {
				at, _ := slices.BinarySearch(ready, e.to)
				ready = slices.Insert(ready, at, e.to)
			}
		}
	}
	return order
}

// ignored returns the constraints whose target is absent and does not lead to a hook.
func (g *orderGraph) ignored() []Constraint {
	afterHook, beforeHook := make([]bool, len(g.next)), make([]bool, len(g.next))
	prev := g.reversed()
	for rank := range g.hooks {
		markReachable(nil, g.next, rank, afterHook)
		markReachable(nil, prev, rank, beforeHook)
	}

	var ignored []Constraint
	for from, edges := range g.next {
		for _, e := range edges {
			c := e.constraint
			if c == nil {
				continue
			}

			afterNothing := c.After && !afterHook[from]
			beforeNothing := !c.After && !beforeHook[e.to]
			if afterNothing || beforeNothing {
				ignored = append(ignored, *c)
			}
		}
	}
	return sortConstraints(ignored)
}

// cycles returns an error for each strongly connected component that has constraints.
func (g *orderGraph) cycles(ranked []Hook) (errs []error) {
	component := g.components()
	cycles := map[int]*CycleError{}
	for from, edges := range g.next {
		for _, e := range edges {
			in := component[from]
			if e.constraint == nil || component[e.to] != in {
				continue
			}
			if cycles[in] == nil {
				cycles[in] = &CycleError{Entrypoint: ranked[0].Entrypoint, Kind: ranked[0].Kind}
			}
			cycles[in].Constraints = append(cycles[in].Constraints, *e.constraint)
		}
	}

	for rank := range ranked {
		if c := cycles[component[rank]]; c != nil {
			c.Hooks = append(c.Hooks, ranked[rank].ID())
		}
	}

	for _, c := range cycles {
		slices.Sort(c.Hooks)
		c.Constraints = sortConstraints(c.Constraints)
	}
	byHooks := func(a, b *CycleError) int { return slices.Compare(a.Hooks, b.Hooks) }
	for _, c := range slices.SortedFunc(maps.Values(cycles), byHooks) {
		errs = append(errs, c)
	}
	return errs
}

// components returns for each node the root of its strongly connected component (Kosaraju's algorithm).
func (g *orderGraph) components() []int {
	var finished []int
	seen := make([]bool, len(g.next))
	for node := range g.next {
		finished = markReachable(finished, g.next, node, seen)
	}

	clear(seen)
	prev := g.reversed()
	component := make([]int, len(g.next))
	for _, root := range slices.Backward(finished) {
		for _, node := range markReachable(nil, prev, root, seen) {
			component[node] = root
		}
	}
	return component
}

func (g *orderGraph) reversed() [][]edge {
	prev := make([][]edge, len(g.next))
	for from, edges := range g.next {
		for _, e := range edges {
			prev[e.to] = append(prev[e.to], edge{to: from})
		}
	}
	return prev
}

// markReachable marks all nodes reachable from node as seen, and appends the new ones to found in postorder.
func markReachable(found []int, next [][]edge, node int, seen []bool) []int {
	if seen[node] {
		return found
	}
	seen[node] = true
	for _, e := range next[node] {
		found = markReachable(found, next, e.to, seen)
	}
	return append(found, node)
}

// sortConstraints sorts constraints and removes duplicates.
func sortConstraints(all []Constraint) []Constraint {
	slices.SortStableFunc(all, func(a, b Constraint) int { return cmp.Compare(a.String(), b.String()) })
	return slices.Compact(all)
}
