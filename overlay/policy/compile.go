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
// [Policy.Validate] and [ClusterPolicy.Validate] describe the effect of an invalid policy.
func Compile(node string, c Cluster) *Rules { return indexOf(node, c).compile() }

func indexOf(node string, c Cluster) *index {
	x := newIndex(node)
	x.replacePods(c.Pods)
	x.replaceNamespaces(c.Namespaces)
	x.replacePolicies(c.Policies)
	x.replaceNodes(c.Nodes)
	x.replaceClusterPolicies(c.ClusterPolicies)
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
		x.classifyTiers()
	}
	if x.stale || x.tallies > 0 {
		refused := x.admit()
		if !slices.Equal(refused, x.rules.refused) {
			x.stale, x.troubled = true, true
		}
		if !x.stale && len(x.plans) > 0 {
			x.stale = !maps.Equal(x.afford(), x.afforded)
		}
		if x.stale {
			next = x.isolate(refused)
		}
	}
	next.owners, next.captions = x.rules.owners, x.rules.captions
	if x.stale {
		next.owners = x.owners()
	}
	x.updateSets(next)
	if x.stale || !maps.Equal(next.groups, x.rules.groups) {
		x.rules = next
	}
	if x.stale {
		next.captions = x.captions()
	}
	x.stale, x.dirty, x.tallies = false, nil, 0
	return x.rules
}

// updateSets gives the peer sets of the next rules their members.
func (x *index) updateSets(next *Rules) {
	many := len(x.dirty) > fewAddresses
	slices.SortFunc(x.dirty, netip.Addr.Compare)
	x.dirty = slices.Compact(x.dirty)
	var derived []string
	for name, g := range next.groups {
		switch old := x.rules.groups[name]; {
		case g.query == nil:
			next.groups[name] = cmp.Or(old, g)
		case g.query.formula != nil:
			derived = append(derived, name)
		case old == nil || many:
			next.groups[name] = x.fill(g.query)
		default:
			next.groups[name] = x.edit(old, func(members []netip.AddrPort, a netip.Addr) []netip.AddrPort {
				return x.appendMembers(members, old.query, a)
			})
		}
	}
	for _, name := range derived {
		next.groups[name] = x.derive(next.groups[name].query, x.rules.groups[name], next.groups, many)
	}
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
			x.drafts[p] = known[p]
			if known[p] == nil {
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
			isolated = true
			if len(p.isolation(d).Allow) > 0 {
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
	chains := map[string]*chain{}
	for _, c := range x.classes {
		chain := r.chainOf(c, chains)
		for _, a := range c.addresses {
			r.isolated[c.direction][a] = chain
		}
	}
	x.layer(r)
	return r
}

// chainOf returns the chain of a class, and adds the groups that it needs. Classes with equal grants get the same one
// of the chains.
func (r *Rules) chainOf(c *class, chains map[string]*chain) *chain {
	var grants []grant
	var authors []string
	for _, d := range c.drafts {
		if !d.admitted {
			continue
		}
		author := printable(d.policy.Namespace+"/"+d.policy.Name, 64)
		for _, g := range d.grantsFor(c.direction, c.pod) {
			grants = append(grants, g)
			authors = append(authors, author)
			if g.group != "" {
				r.groups[g.group] = d.groups[g.group]
			}
		}
	}
	sorted := sortGrants(slices.Clone(grants))
	name := nameFor(c.direction.String(), fmt.Sprint(sorted))
	if chains[name] == nil {
		chains[name] = &chain{name: name, grants: sorted, authors: make(map[grant][]string, len(sorted))}
	}
	for i, g := range grants {
		all := chains[name].authors
		if at, found := slices.BinarySearch(all[g], authors[i]); !found {
			all[g] = slices.Insert(all[g], at, authors[i])
		}
	}
	return chains[name]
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
