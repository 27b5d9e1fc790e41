package policy

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
)

// A Cluster has all objects that affect the rules of a node.
type Cluster struct {
	Pods       []Pod
	Namespaces []Namespace
	Policies   []Policy
}

// Compile returns the rules for the pods of one node. The order of the objects does not matter. [Policy.Validate] describes the
// effect of an invalid policy.
func Compile(node string, c Cluster) *Rules {
	x := newIndex(node)
	x.replacePods(c.Pods)
	x.replaceNamespaces(c.Namespaces)
	x.replacePolicies(c.Policies)
	return x.compile()
}

// fewAddresses is the number of changed addresses up to which a group is edited instead of selected again.
const fewAddresses = 512

// compile returns the current rules. They share unchanged parts with the previous rules, and are the same pointer after a change
// that does not concern this node.
func (x *index) compile() *Rules {
	next := &Rules{isolated: x.rules.isolated, groups: maps.Clone(x.rules.groups), refused: x.rules.refused}
	if x.stale {
		next = x.isolate()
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
	x.stale, x.dirty = false, nil
	return x.rules
}

// These are the limits of one namespace on one node. Without them, the author of a policy could exhaust the memory of the node, or
// block the transaction for all namespaces.
const (
	maxGroups = 500
	maxGrants = 20000
)

func newRules() *Rules {
	return &Rules{isolated: [directions]map[netip.Addr]*chain{{}, {}}, groups: map[string]*group{}}
}

// isolate returns the chains of the local pods. The groups do not have their pods yet.
func (x *index) isolate() *Rules {
	r, addresses := newRules(), map[string][]netip.Addr{}
	for a := range x.local {
		namespace, _ := x.owner(a)
		addresses[namespace] = append(addresses[namespace], a)
	}
	for namespace, local := range addresses {
		part := x.isolateSome(local, true)
		if part == nil {
			part, r.refused = x.isolateSome(local, false), append(r.refused, namespace)
		}
		maps.Copy(r.groups, part.groups)
		for d := range directions {
			maps.Copy(r.isolated[d], part.isolated[d])
		}
	}
	return r
}

// isolateSome returns nil if the exceptions exceed the limits.
func (x *index) isolateSome(addresses []netip.Addr, exceptions bool) *Rules {
	r, chains, grants := newRules(), map[string]*chain{}, 0
	for d := range directions {
		for _, a := range addresses {
			namespace, pod := x.owner(a)
			c := r.chainOf(pod, d, x.policies[namespace], exceptions)
			if c == nil {
				continue
			}
			if chains[c.name] == nil {
				chains[c.name], grants = c, grants+len(c.grants)
			}
			if grants > maxGrants || len(r.groups) > maxGroups {
				return nil
			}
			r.isolated[d][a] = chains[c.name]
		}
	}
	return r
}

// chainOf returns nil for a pod that is not isolated. A nil pod has unknown labels, so each policy may select it.
//
// Only this function decides how policies combine. A tier of policies for the whole cluster belongs before or after these grants.
func (r *Rules) chainOf(pod *Pod, d direction, policies map[string]*Policy, exceptions bool) *chain {
	var grants []grant
	isolated := false
	for _, p := range policies {
		switch {
		case p.isolation(d) == nil:
		case pod == nil || p.Pods.validate() != nil:
			isolated = true
		case !exceptions:
			isolated = isolated || p.Pods.matches(pod.Labels)
		case p.Pods.matches(pod.Labels):
			isolated = true
			for _, rule := range p.isolation(d).Allow {
				grants = append(grants, r.grantsOf(pod, d, rule)...)
			}
		}
	}
	if !isolated {
		return nil
	}
	slices.SortFunc(grants, func(a, b grant) int {
		return cmp.Or(cmp.Compare(a.group, b.group), cmp.Compare(a.protocol, b.protocol), cmp.Compare(a.first, b.first), cmp.Compare(a.last, b.last))
	})
	grants = slices.Compact(grants)
	return &chain{nameFor(d.String(), fmt.Sprint(grants)), grants}
}

// grantsOf compiles a rule for a pod, and adds the groups that it needs.
func (r *Rules) grantsOf(pod *Pod, d direction, rule Rule) (grants []grant) {
	if rule.validate() != nil {
		return nil
	}
	peers := newQuery(pod.Namespace, rule.Peers)
	var ports []Port
	if len(rule.Ports) == 0 {
		ports = []Port{{}}
	}
	for _, p := range rule.Ports {
		switch {
		case p.Name == "":
			ports = append(ports, p)
		case d == ingress:
			for _, number := range pod.numbers(p) {
				ports = append(ports, Port{Protocol: p.Protocol, Number: number})
			}
		default: // each destination has its own number
			named := peers
			named.port = p
			grants = append(grants, grant{group: r.addGroup("ports", &named, &group{query: &named}), protocol: p.Protocol})
		}
	}
	if len(ports) == 0 {
		return grants
	}
	for _, name := range r.groupsOf(peers) {
		for _, p := range ports {
			grants = append(grants, grant{name, p.Protocol, p.Number, max(p.Number, p.End)})
		}
	}
	return grants
}

// groupsOf separates pods from ranges: the kernel changes and searches a set of single addresses in constant time.
func (r *Rules) groupsOf(q query) (names []string) {
	if q.all {
		return []string{""}
	}
	if len(q.spans) > 0 {
		names = append(names, r.addGroup("blocks", &query{spans: q.spans}, &group{spans: q.spans}))
	}
	if q.spans = nil; len(q.peers) > 0 {
		names = append(names, r.addGroup("pods", &q, &group{query: &q}))
	}
	return names
}

// addGroup names a group by its query, so that policies with equal peers share it.
func (r *Rules) addGroup(kind string, q *query, g *group) string {
	content := fmt.Appendf(nil, "%v %q %v %q %d", q.all, q.namespace, q.spans, q.port.Name, q.port.Protocol)
	for _, p := range q.peers {
		content = fmt.Appendf(content, " pods %q", p.Pods)
		if p.Namespaces != nil {
			content = fmt.Appendf(content, " in %q", *p.Namespaces)
		}
	}
	name := nameFor(kind, string(content))
	r.groups[name] = g
	return name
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

// reaches reports whether a peer of a query matches a namespace. One that has not arrived yet matches only the empty selector.
func (x *index) reaches(q *query, p Peer, namespace string) bool {
	if p.Namespaces == nil {
		return namespace == q.namespace
	}
	labels, known := x.namespaces[namespace]
	return (known || len(*p.Namespaces) == 0) && p.Namespaces.matches(labels)
}

func (x *index) selects(q *query, pod *Pod) bool {
	return slices.ContainsFunc(q.peers, func(p Peer) bool { return x.reaches(q, p, pod.Namespace) && p.Pods.matches(pod.Labels) })
}

// appendMembers appends the members that a query has at an address.
func (x *index) appendMembers(members []netip.AddrPort, q *query, a netip.Addr) []netip.AddrPort {
	_, pod := x.owner(a)
	if pod == nil || !q.all && !covers(q.spans, a) && !x.selects(q, pod) {
		return members
	}
	if q.port.Name == "" {
		return append(members, netip.AddrPortFrom(a, 0))
	}
	for _, number := range pod.numbers(q.port) {
		members = append(members, netip.AddrPortFrom(a, number))
	}
	return members
}

// fill returns the group of a query.
func (x *index) fill(q *query) *group {
	var members []netip.AddrPort
	for namespace, pods := range x.pods {
		if !q.all && len(q.spans) == 0 && !slices.ContainsFunc(q.peers, func(p Peer) bool { return x.reaches(q, p, namespace) }) {
			continue
		}
		for _, pod := range pods {
			for _, a := range pod.Addresses {
				members = x.appendMembers(members, q, a)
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
