package policy

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"net/netip"
	"slices"
)

// The compiler turns the objects of a cluster into the [Rules] of one node. These map each isolated pod IP, for each
// direction, to a chain of allow rules. An allow rule is a port range and a peer set, which has the addresses that a
// list of peers selects. For example, "pods with app=db accept TCP 5432 from app=web" becomes
//
//	10.1.0.2: ingress_4f…          the local database pod, and its chain
//	  allow tcp 5432 with pods_9c…
//	  deny the rest
//	pods_9c…: 10.1.0.3 10.2.0.7    the web pods of all nodes
//
// Chains and peer sets are named by a digest of their definition. So pods and policies share equal ones, and a pod
// that starts or stops usually changes only set elements.
//
// An [index] (compile_index.go) holds the objects, and notes what each change affects: stale means the chains, dirty
// the peer sets at some addresses. [index.compile] then repeats only the affected steps:
//
//  1. Classify: group the local addresses by the policies that select them, and translate each of these policies into
//     a [draft], whose peer sets are still queries (compile_draft.go).
//  2. Admit: estimate the cost of each draft, and refuse those that exceed the limits (compile_budget.go). A refused
//     policy still isolates its pods, but allows nothing.
//  3. Isolate: build a chain for each class from its admitted drafts (compile_rules.go has the types).
//  4. Fill the peer sets by running their queries, or edit them at the changed addresses (compile_query.go).
//
// Cluster policies take the same steps, but their rules are ordered and may also deny. The rules of one tier that apply
// to a pod form a [tierChain] (compile_subjects.go, compile_tierrules.go). The pod's chain then runs the Admin tier,
// and its own allow rules or else the Baseline tier (compile_tiers.go). A packet would have to try each rule of a
// long tier, so its result is also precomputed as a [portTree] (compile_porttree.go), which finds the range of the port
// and then looks the peer up in sets that are derived from the peer sets (compile_setexpr.go).
//
// With Pod CIDRs, "all pods" is mostly a set of ranges, and a Deny also holds for pods that are not known yet
// (compile_cidrs.go).
//
// Whatever is invalid, unknown or too large fails closed: it may deny a connection, but never allows one.

// A Cluster has all objects that affect the rules of a node.
type Cluster struct {
	Pods       []Pod
	Namespaces []Namespace
	Policies   []Policy
	PodCIDRs   []PodCIDR // optional; without them, only the addresses of Pods count as pods

	ClusterPolicies []ClusterPolicy
	Nodes           []Node // only the peers of cluster policies need them
}

// Compile returns the rules for the pods of one node. The order of the objects does not matter.
// [Policy.Validate] and [ClusterPolicy.Validate] describe the effect of an invalid policy.
func Compile(node string, c Cluster) *Rules { return indexOf(node, c).compile() }

// indexOf returns an index with all objects of c, in which the pods of node are the local ones.
func indexOf(node string, c Cluster) *index {
	x := newIndex(node)
	x.replacePods(c.Pods)
	x.replaceNamespaces(c.Namespaces)
	x.replacePolicies(c.Policies)
	x.replacePodCIDRs(c.PodCIDRs)
	x.replaceNodes(c.Nodes)
	x.replaceClusterPolicies(c.ClusterPolicies)
	return x
}

// fewAddresses is the most changed addresses for which peer sets are edited. Beyond it, their queries run again.
const fewAddresses = 512

// compile returns the current rules, which share their unchanged parts with the previous ones. If no change affects
// this node, it returns the same pointer as before.
func (x *index) compile() *Rules {
	x.invalidateDrafts()
	next := &Rules{isolated: x.rules.isolated, sets: maps.Clone(x.rules.sets), refused: x.rules.refused}
	if x.stale {
		x.selections.rotate()
		x.classify()
		x.classifyTiers()
	}

	// Costs depend on the pods, so a policy or port tree can enter or leave the budget without being edited.
	if x.stale || x.costChanges > 0 {
		refused := x.admit()
		if !slices.Equal(refused, x.rules.refused) {
			x.stale, x.problemsStale = true, true
		}
		if !x.stale && len(x.plans) > 0 {
			x.stale = !maps.Equal(x.partsInBudget(), x.inBudget)
		}
		if x.stale {
			next = x.isolate(refused)
		}
	}

	next.owners, next.comments = x.rules.owners, x.rules.comments
	if x.stale {
		next.owners = x.owners()
	}

	x.updateSets(next)
	if x.stale || !maps.Equal(next.sets, x.rules.sets) {
		x.rules = next
	}
	if x.stale {
		next.comments = x.comments() // reads the new x.rules
	}

	x.stale = false
	x.dirty = nil
	x.costChanges = 0
	return x.rules
}

// updateSets brings the members of the peer sets in next up to date.
func (x *index) updateSets(next *Rules) {
	many := len(x.dirty) > fewAddresses
	slices.SortFunc(x.dirty, netip.Addr.Compare)
	x.dirty = slices.Compact(x.dirty)

	var derived []string
	for name, g := range next.sets {
		switch old := x.rules.sets[name]; {
		case g.query == nil: // ranges, which never change under the same name
			next.sets[name] = cmp.Or(old, g)
		case g.query.expr != nil:
			derived = append(derived, name)
		case old == nil || many:
			next.sets[name] = x.fillSet(g.query)
		default:
			next.sets[name] = x.editSet(old, func(members []netip.AddrPort, a netip.Addr) []netip.AddrPort {
				return x.appendMembers(members, old.query, a)
			})
		}
	}

	// Derived sets come last, because they are computed from the others.
	for _, name := range derived {
		next.sets[name] = x.deriveSet(next.sets[name].query, x.rules.sets[name], next.sets, many)
	}
}

// A class groups the local pod IPs that get the same chain in one direction.
type class struct {
	direction direction
	drafts    []*draft // the policies that have allow rules for these pods
	pod       *Pod     // any pod of the class, to resolve named ports
	addresses []netip.Addr
}

// classify finds the policies of each isolated address, and the number of allow rules that each policy adds
// to the chains.
func (x *index) classify() {
	known := x.drafts
	x.drafts = map[*Policy]*draft{}

	classes := map[string]*class{}
	for a := range x.local {
		namespace, pod := x.owner(a)
		for d := range directions {
			policies, isolated := x.selectingPolicies(x.policies[namespace], pod, d)
			if !isolated {
				continue
			}

			c := &class{direction: d, pod: pod}
			for _, p := range policies {
				c.drafts = append(c.drafts, draftFor(p, x.drafts, known, x.newDraft))
			}

			key := c.key(namespace)
			classes[key] = cmp.Or(classes[key], c)
			classes[key].addresses = append(classes[key].addresses, a)
		}
	}

	x.classes = slices.Collect(maps.Values(classes))
	for _, c := range x.classes {
		if len(c.drafts) == 0 { // its pod may be nil
			continue
		}

		perName := c.pod.mostPortsPerName()
		for _, d := range c.drafts {
			d.ruleCount += d.countAllowRules(c.direction, perName)
		}
	}
}

// selectingPolicies returns the policies that have allow rules for a pod, sorted by name, and whether any policy
// isolates it.
func (x *index) selectingPolicies(policies map[string]*Policy, pod *Pod, d direction) (found []*Policy, isolated bool) {
	for _, p := range policies {
		isolates, selects := x.applyPolicy(p, pod, d)
		isolated = isolated || isolates
		if selects && len(p.isolation(d).Allow) > 0 {
			found = append(found, p)
		}
	}

	slices.SortFunc(found, byPolicyName)
	return found, isolated
}

func byPolicyName(a, b *Policy) int { return cmp.Compare(a.Name, b.Name) }

// applyPolicy reports whether a policy isolates a pod in a direction, and whether its allow rules apply to the pod.
// A nil pod has unknown labels, so every policy isolates it and none allows it anything.
func (x *index) applyPolicy(p *Policy, pod *Pod, d direction) (isolates, selects bool) {
	switch {
	case p.isolation(d) == nil:
		return false, false
	case pod == nil:
		return true, false
	}

	valid, matches := x.selections.apply(p.Pods, pod.Labels)
	return matches || !valid, matches && valid
}

// key identifies the class: pod IPs with the same key can share a chain.
func (c *class) key(namespace string) string {
	key := fmt.Appendf(nil, "%v %q", c.direction, namespace)
	hasNamedPorts := false
	for _, d := range c.drafts {
		key = appendName(key, d.policy.Name)
		hasNamedPorts = hasNamedPorts || len(d.named) > 0
	}

	// A named ingress port may have a different number in each pod.
	if hasNamedPorts && c.direction == ingress {
		key = c.pod.appendPorts(append(key, ' '))
	}
	return string(key)
}

// appendName appends a name to a key. strconv.AppendQuote would copy the whole key each time.
func appendName(key []byte, name string) []byte {
	return append(binary.AppendUvarint(key, uint64(len(name))), name...)
}

// isolate builds the chains of the local pods. Their peer sets get members later, in updateSets.
func (x *index) isolate(refused []refusal) *Rules {
	r := &Rules{isolated: [directions]map[netip.Addr]*chain{{}, {}}, sets: map[string]*peerSet{}, refused: refused}
	chains := map[string]*chain{}
	for _, c := range x.classes {
		chain := r.chainOf(c, chains)
		for _, a := range c.addresses {
			r.isolated[c.direction][a] = chain
		}
	}

	x.addTiers(r)
	return r
}

// chainOf returns the chain of a class, and adds the peer sets that it needs to r. Classes with equal allow rules share
// one entry in chains.
func (r *Rules) chainOf(c *class, chains map[string]*chain) *chain {
	var allowRules []allowRule
	var policies []string
	for _, d := range c.drafts {
		if !d.admitted {
			continue
		}

		policy := printable(d.policy.Namespace+"/"+d.policy.Name, 64)
		for _, g := range d.allowRulesFor(c.direction, c.pod) {
			allowRules = append(allowRules, g)
			policies = append(policies, policy)
			d.sets.copyTo(r.sets, g.set)
		}
	}

	sorted := sortAllowRules(slices.Clone(allowRules))
	name := nameFor(c.direction.String(), fmt.Sprint(sorted))
	if chains[name] == nil {
		chains[name] = &chain{name: name, allowRules: sorted, policies: make(map[allowRule][]string, len(sorted))}
	}

	// Record the policies that each rule comes from, for its nftables comment.
	for i, g := range allowRules {
		all := chains[name].policies
		if at, found := slices.BinarySearch(all[g], policies[i]); !found {
			all[g] = slices.Insert(all[g], at, policies[i])
		}
	}

	return chains[name]
}

// sortAllowRules sorts the rules in place and removes duplicates.
func sortAllowRules(allowRules []allowRule) []allowRule {
	slices.SortFunc(allowRules, func(a, b allowRule) int {
		return cmp.Or(cmp.Compare(a.set, b.set), cmp.Compare(a.protocol, b.protocol), cmp.Compare(a.first, b.first),
			cmp.Compare(a.last, b.last))
	})
	return slices.Compact(allowRules)
}
