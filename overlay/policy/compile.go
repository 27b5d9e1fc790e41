package policy

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
)

// A Cluster has all objects that affect the rules of a node.
type Cluster struct {
	Pods       []Pod
	Namespaces []Namespace
	Policies   []Policy

	ClusterPolicies []ClusterPolicy
	Nodes           []Node // only the peers of cluster policies need them
}

// Compile returns the rules for the pods of one node. The order of the objects does not matter.
// [Policy.Validate] describes the effect of an invalid policy.
func Compile(node string, c Cluster) *Rules { return indexOf(node, c).compile() }

func indexOf(node string, c Cluster) *index {
	x := newIndex(node)
	x.replacePods(c.Pods)
	x.replaceNamespaces(c.Namespaces)
	x.replacePolicies(c.Policies)
	return x
}

// fewAddresses is the number of changed addresses up to which a group is edited instead of selected again.
const fewAddresses = 512

// compile returns the current rules. They share unchanged parts with the previous rules, and are the same pointer after
// a change that does not concern this node.
func (x *index) compile() *Rules {
	next := &Rules{isolated: x.rules.isolated, groups: maps.Clone(x.rules.groups), refused: x.rules.refused}
	if x.stale {
		x.classify()
	}
	if x.stale || x.tallies > 0 {
		refused := x.admit()
		if !slices.Equal(refused, x.rules.refused) {
			x.stale, x.troubled = true, true
		}
		if x.stale {
			next = x.isolate(refused)
		}
	}
	if next.owners = x.rules.owners; x.stale {
		next.owners = x.owners()
	}
	many := len(x.dirty) > fewAddresses
	slices.SortFunc(x.dirty, netip.Addr.Compare)
	x.dirty = slices.Compact(x.dirty)
	for name, g := range next.groups {
		switch old := x.rules.groups[name]; {
		case g.query == nil:
			next.groups[name] = cmp.Or(old, g)
		case old == nil || many:
			next.groups[name] = x.fill(g.query)
		default:
			next.groups[name] = x.edit(old)
		}
	}
	if x.stale || !maps.Equal(next.groups, x.rules.groups) {
		x.rules = next
	}
	x.stale, x.dirty, x.tallies = false, nil, 0
	return x.rules
}

// A class has the local addresses that get the same chain in one direction.
type class struct {
	direction direction
	drafts    []*draft // of the policies with exceptions for it
	pod       *Pod     // any of them, for its named ports
	addresses []netip.Addr
}

// classify finds the policies of each isolated address, and the number of exceptions that each policy adds
// to the chains.
func (x *index) classify() {
	known, classes := x.drafts, map[string]*class{}
	x.drafts = map[*Policy]*draft{}
	draftOf := func(p *Policy) *draft {
		if x.drafts[p] == nil {
			if x.drafts[p] = known[p]; known[p] == nil {
				x.drafts[p] = newDraft(p)
			}
			x.drafts[p].exceptions = 0
		}
		return x.drafts[p]
	}
	for a := range x.local {
		namespace, pod := x.owner(a)
		for d := range directions {
			policies, isolated := selecting(x.policies[namespace], pod, d)
			if !isolated {
				continue
			}
			c := &class{direction: d, pod: pod}
			for _, p := range policies {
				c.drafts = append(c.drafts, draftOf(p))
			}
			key := c.key(namespace)
			classes[key] = cmp.Or(classes[key], c)
			classes[key].addresses = append(classes[key].addresses, a)
		}
	}
	x.classes = slices.Collect(maps.Values(classes))
	for _, c := range x.classes {
		for _, d := range c.drafts {
			d.exceptions += d.count(c.direction, c.pod)
		}
	}
}

// selecting returns the policies with exceptions for a pod, by name. A nil pod has unknown labels, so each policy
// may select it.
func selecting(policies map[string]*Policy, pod *Pod, d direction) (found []*Policy, isolated bool) {
	for _, p := range policies {
		switch {
		case p.isolation(d) == nil:
		case pod == nil || p.Pods.validate() != nil:
			isolated = true
		case p.Pods.matches(pod.Labels):
			if isolated = true; len(p.isolation(d).Allow) > 0 {
				found = append(found, p)
			}
		}
	}
	slices.SortFunc(found, func(a, b *Policy) int { return cmp.Compare(a.Name, b.Name) })
	return found, isolated
}

// key is equal for the addresses of one class.
func (c *class) key(namespace string) string {
	key, named := fmt.Appendf(nil, "%v %q", c.direction, namespace), false
	for _, d := range c.drafts {
		key = strconv.AppendQuote(key, d.policy.Name)
		named = named || c.direction == ingress && len(d.named) > 0
	}
	if named {
		key = fmt.Appendf(key, "%#v", c.pod.Ports)
	}
	return string(key)
}

// isolate returns the chains of the local pods. The groups do not have their pods yet.
func (x *index) isolate(refused []refusal) *Rules {
	r := &Rules{isolated: [directions]map[netip.Addr]*chain{{}, {}}, groups: map[string]*group{}, refused: refused}
	for _, c := range x.classes {
		chain := r.chainOf(c)
		for _, a := range c.addresses {
			r.isolated[c.direction][a] = chain
		}
	}
	return r
}

// chainOf returns the chain of a class, and adds the groups that it needs.
//
// Only this function decides how policies combine. A tier of policies for the whole cluster belongs before or
// after these grants.
func (r *Rules) chainOf(c *class) *chain {
	var grants []grant
	for _, d := range c.drafts {
		if !d.admitted {
			continue
		}
		for _, g := range d.grantsFor(c.direction, c.pod) {
			if grants = append(grants, g); g.group != "" {
				r.groups[g.group] = d.groups[g.group]
			}
		}
	}
	grants = sortGrants(grants)
	return &chain{name: nameFor(c.direction.String(), fmt.Sprint(grants)), grants: grants}
}

func sortGrants(grants []grant) []grant {
	slices.SortFunc(grants, func(a, b grant) int {
		return cmp.Or(cmp.Compare(a.group, b.group), cmp.Compare(a.protocol, b.protocol), cmp.Compare(a.first, b.first),
			cmp.Compare(a.last, b.last))
	})
	return slices.Compact(grants)
}

// numbers returns the sorted numbers of a named port. Several containers of a pod may use a name.
func (p *Pod) numbers(named Port) (numbers []uint16) {
	for _, port := range p.Ports {
		if port.Name == named.Name && port.Protocol == named.Protocol && port.Number != 0 {
			numbers = append(numbers, port.Number)
		}
	}
	slices.Sort(numbers)
	return slices.Compact(numbers)
}

// A query selects addresses of pods.
type query struct {
	all       bool
	peers     []Peer // without blocks
	namespace string // of the policy, if a peer refers to it
	spans     []span
	port      Port // with a name, the query selects this port at each address
}

func newQuery(namespace string, peers []Peer) query {
	q := query{all: len(peers) == 0}
	for _, p := range peers {
		if p.Block != nil {
			q.spans = append(q.spans, p.Block.spans()...)
			continue
		}
		if q.peers = append(q.peers, p); p.Namespaces == nil {
			q.namespace = namespace
		}
	}
	q.spans = merge(q.spans)
	return q
}

// reaches reports whether a peer of a query matches a namespace. One that has not arrived yet matches only the
// empty selector.
func (x *index) reaches(q *query, p Peer, namespace string) bool {
	if p.Namespaces == nil {
		return namespace == q.namespace
	}
	labels, known := x.namespaces[namespace]
	return (known || len(*p.Namespaces) == 0) && p.Namespaces.matches(labels)
}

// A search is a query within one namespace.
type search struct {
	*query
	selectors []Selector // of the peers that reach the namespace
}

func (x *index) search(q *query, namespace string) search {
	s := search{query: q}
	for _, p := range q.peers {
		if x.reaches(q, p, namespace) {
			s.selectors = append(s.selectors, p.Pods)
		}
	}
	return s
}

// isEmpty reports whether the search cannot find any pod.
func (s search) isEmpty() bool { return !s.all && len(s.spans) == 0 && len(s.selectors) == 0 }

// appendMembers appends the members that the search has at an address of a pod.
func (s search) appendMembers(members []netip.AddrPort, pod *Pod, a netip.Addr) []netip.AddrPort {
	if !s.all && !covers(s.spans, a) &&
		!slices.ContainsFunc(s.selectors, func(s Selector) bool { return s.matches(pod.Labels) }) {
		return members
	}
	if s.port.Name == "" {
		return append(members, netip.AddrPortFrom(a, 0))
	}
	for _, number := range pod.numbers(s.port) {
		members = append(members, netip.AddrPortFrom(a, number))
	}
	return members
}

// appendMembers appends the members that a query has at an address.
func (x *index) appendMembers(members []netip.AddrPort, q *query, a netip.Addr) []netip.AddrPort {
	_, pod := x.owner(a)
	if pod == nil {
		return members
	}
	return x.search(q, pod.Namespace).appendMembers(members, pod, a)
}

// fill returns the group of a query.
func (x *index) fill(q *query) *group {
	var members []netip.AddrPort
	for namespace, pods := range x.pods {
		s := x.search(q, namespace)
		if s.isEmpty() {
			continue
		}
		for _, pod := range pods {
			for _, a := range pod.Addresses {
				if more := s.appendMembers(members, pod, a); len(more) > len(members) &&
					x.attached[a] == nil && x.claims[a][0] == pod {
					members = more
				}
			}
		}
	}
	for a := range x.attached {
		members = x.appendMembers(members, q, a)
	}
	slices.SortFunc(members, netip.AddrPort.Compare)
	return &group{query: q, members: slices.Compact(members)}
}

// edit returns a copy of the group that is correct at the changed addresses, or the group itself if it is.
func (x *index) edit(g *group) *group {
	var parts [][]netip.AddrPort
	done := 0
	for _, a := range x.dirty { // sorted
		from, _ := slices.BinarySearchFunc(g.members, netip.AddrPortFrom(a, 0), netip.AddrPort.Compare)
		to := from
		for to < len(g.members) && g.members[to].Addr() == a {
			to++
		}
		if want := x.appendMembers(nil, g.query, a); !slices.Equal(want, g.members[from:to]) {
			parts, done = append(parts, g.members[done:from], want), to
		}
	}
	if parts == nil {
		return g
	}
	return &group{query: g.query, members: slices.Concat(append(parts, g.members[done:])...)}
}
