package policy

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/cnikit/cnikit/internal/codes"
)

// A resource is something that the rules of a node have a limit for. Without limits, the author of a policy could
// exhaust the memory of the node, or delay the updates for all namespaces.
type resource int

const (
	ruleCount   resource = iota // allow rules in chains
	setCount                    // peer sets
	elements                    // of the peer sets
	comparisons                 // of labels, to fill the peer sets
	resources                   // their number
)

func (r resource) String() string {
	return [...]string{
		"exceptions (a list of peers with one port)", "different lists of peers",
		"addresses in lists of peers", "comparisons of labels",
	}[r]
}

// A cost has an amount of each resource.
type cost [resources]int

func (c cost) plus(o cost) cost {
	for r := range resources {
		c[r] += o[r]
	}
	return c
}

// share returns the resource of which c takes the largest part of a limit, and this part.
func (c cost) share(limit cost) (scarcest resource, part float64) {
	for r := range resources {
		if p := float64(c[r]) / float64(limit[r]); p > part {
			scarcest, part = r, p
		}
	}
	return scarcest, part
}

// limits grow with the cluster, so that a namespace can always have some lists of all pods.
func (x *index) limits() (namespace, node cost) {
	namespace = cost{
		ruleCount: 5000, setCount: 1000, elements: 100_000 + 4*(x.addresses+x.reserved),
		comparisons: 10_000_000 + 100*x.addresses + 1000*len(x.namespaces),
	}
	return namespace,
		cost{ruleCount: 10_000, setCount: 3000, elements: 3 * namespace[elements], comparisons: 3 * namespace[comparisons]}
}

// A refusal is a policy that exceeds a limit. It isolates its pods, but loses its allow rules.
type refusal struct {
	namespace, name string
	lacking         resource
	ofNode          bool // the limit of its namespace would suffice
	cluster         bool // a cluster policy, which fails closed instead
}

func (r refusal) problem() error {
	const fix = "merge or remove rules, or select fewer peers"
	if r.cluster {
		cause := fmt.Errorf("cluster policy %s fails closed on this node, so it accepts nothing and its other rules "+
			"deny all: with the smaller cluster policies it exceeds the limit for %v", r.name, r.lacking)
		return newProblem(codes.PolicyOverLimit, r.name, cause, fix)
	}
	others := "of namespace " + r.namespace
	if r.ofNode {
		others = "of all namespaces"
	}
	name := r.namespace + "/" + r.name
	cause := fmt.Errorf("policy %s allows nothing on this node: with the smaller policies %s it exceeds the limit for %v",
		name, others, r.lacking)
	return newProblem(codes.PolicyOverLimit, name, cause, fix)
}

// A budget knows the cost of the policies of the local pods, also of the refused ones, without building their peer
// sets.
type budget struct {
	drafts      map[*Policy]*draft
	setCosts    map[string]*setCost // by the name of the peer set
	addresses   int                 // of all pods
	costChanges int                 // changes since the last compile
}

// A setCost has the costs of a peer set that depend on the pods. Once measured, they follow the changes of pods.
type setCost struct {
	query                 *query
	terms                 int // comparisons of one pod with all peers
	comparisons, elements int
	depth                 depth
}

// A depth says which costs are known. Each one takes only as much time to measure as the previous ones have admitted.
type depth int

const (
	ofPolicy     depth = iota // its text
	ofNamespaces              // the comparisons in the namespaces that it reaches
	ofPods                    // the elements
)

func (s Selector) terms() int {
	terms := 1
	for _, r := range s {
		terms += 1 + len(r.Values)/8
	}
	return terms
}

func newSetCost(q *query) *setCost {
	m := &setCost{query: q, terms: 1}
	for _, p := range q.peers {
		m.terms += p.Pods.terms()
		if p.Namespaces != nil {
			m.terms += p.Namespaces.terms()
		}
	}
	for _, s := range q.nodes {
		m.terms += s.terms()
	}
	return m
}

// terms returns the comparisons for each pod of the namespace.
func (s search) terms() (terms int) {
	if s.all || len(s.spans) > 0 {
		terms++
	}
	for _, selector := range s.selectors {
		terms += selector.terms()
	}
	for _, selector := range s.doubts {
		terms += selector.terms()
	}
	return terms
}

// count returns the members that a pod has if it owns its addresses.
func (s search) count(pod *Pod) int {
	members := make([]netip.AddrPort, 0, 4)
	for _, a := range pod.Addresses {
		members = s.appendMembers(members, pod, a)
	}
	return len(members)
}

// measure finds the costs of the next depth.
func (x *index) measure(m *setCost) {
	m.depth++
	if len(m.query.nodes) > 0 {
		m.comparisons, m.elements = 0, 0
		for _, n := range x.nodes {
			m.countNode(n, +1)
		}
		return
	}
	for namespace, pods := range x.pods {
		switch s := x.search(m.query, namespace); {
		case m.depth == ofNamespaces:
			m.comparisons += s.terms() * len(pods)
		case !s.isEmpty():
			for _, pod := range pods {
				m.elements += s.count(pod)
			}
		}
	}
}

// noteCostChange drops the costs after many changes, because then it is cheaper to measure again.
func (x *index) noteCostChange() {
	x.costChanges++
	if x.costChanges > fewAddresses {
		x.setCosts = nil
	}
}

// countPod adds a pod to the set costs, or with the sign -1 removes it.
func (x *index) countPod(pod *Pod, sign int) {
	x.addresses += sign * len(pod.Addresses)
	x.noteCostChange()
	for _, m := range x.setCosts {
		if m.depth == ofPolicy {
			continue
		}
		s := x.search(m.query, pod.Namespace)
		m.comparisons += sign * s.terms()
		if m.depth == ofPods {
			m.elements += sign * s.count(pod)
		}
	}
}

// countNode is like countPod.
func (x *index) countNode(n *Node, sign int) {
	x.noteCostChange()
	for _, m := range x.setCosts {
		if m.depth > ofPolicy && len(m.query.nodes) > 0 {
			m.countNode(n, sign)
		}
	}
}

func (m *setCost) countNode(n *Node, sign int) {
	m.comparisons += sign * m.terms
	if m.depth == ofPods && m.query.selectsNode(n) {
		m.elements += sign * len(n.Addresses)
	}
}

// recount runs a change of the labels of a namespace.
func (x *index) recount(namespace string, change func()) {
	x.costChanges++
	for _, pod := range x.pods[namespace] {
		x.countPod(pod, -1)
	}
	change()
	for _, pod := range x.pods[namespace] {
		x.countPod(pod, +1)
	}
}

// admit decides which policies keep their allow rules, and returns the others. The result depends only on the objects,
// not on the order of their arrival.
func (x *index) admit() []refusal {
	drafts, cluster := slices.Collect(maps.Values(x.drafts)), slices.Collect(maps.Values(x.clusterDrafts))
	known := x.setCosts
	x.setCosts = make(map[string]*setCost, len(known))
	for _, d := range slices.Concat(drafts, cluster) {
		d.admitted = false
		for name, g := range d.sets {
			if g.query == nil || x.setCosts[name] != nil {
				continue
			}
			x.setCosts[name] = known[name]
			if known[name] == nil {
				x.setCosts[name] = newSetCost(g.query)
			}
		}
	}
	namespace, node := x.limits()
	ofCluster := node // a budget of their own, which the policies of namespaces cannot use up
	ofCluster[ruleCount] = maxTierRules
	return append(x.admitWithin(cluster, ofCluster, ofCluster), x.admitWithin(drafts, namespace, node)...)
}

// maxTierRules is the limit for the rules of cluster policies in the chains of a node.
const maxTierRules = 50_000

func (x *index) admitWithin(drafts []*draft, namespaceLimit, nodeLimit cost) (refused []refusal) {
	for at := ofPolicy; at <= ofPods; at++ {
		var more []refusal
		drafts, more = x.fit(drafts, at, namespaceLimit, nodeLimit)
		refused = append(refused, more...)
	}
	for _, d := range drafts {
		d.admitted = true
	}
	slices.SortFunc(refused, func(a, b refusal) int {
		return cmp.Or(cmp.Compare(a.namespace, b.namespace), cmp.Compare(a.name, b.name))
	})
	return refused
}

// A usage is the cost of some policies. A peer set that they share counts once.
type usage struct {
	used    cost
	counted map[string]bool
}

// costWith returns the cost of a usage with another policy.
func (x *index) costWith(a usage, d *draft, at depth) cost {
	total := a.used.plus(cost{ruleCount: d.ruleCount})
	for name, g := range d.sets {
		if !a.counted[name] {
			total = total.plus(x.costOf(x.setCosts[name], g, at))
		}
	}
	return total
}

func (x *index) costOf(m *setCost, g *peerSet, at depth) cost {
	c := cost{setCount: 1, elements: 2 * len(g.spans)}
	if g.query == nil {
		return c
	}
	for m.depth < at {
		x.measure(m)
	}
	// each namespace to fill it, and each changed address to edit it
	c[comparisons] = m.terms * (len(x.pods) + fewAddresses)
	if at >= ofNamespaces {
		c[comparisons] += m.comparisons
	}
	if at >= ofPods {
		c[elements] += m.elements + x.countHoles(g.query.holes)
	}
	return c
}

// fit returns the policies within the limits. In a namespace the small policies come first.
// On the node, each namespace gets the same share before another gets more.
func (x *index) fit(drafts []*draft, at depth, namespaceLimit, nodeLimit cost) (kept []*draft, refused []refusal) {
	rank := make(map[*draft]float64, len(drafts))
	for _, d := range drafts {
		_, rank[d] = x.costWith(usage{}, d, at).share(namespaceLimit)
	}
	for _, ofNode := range []bool{false, true} {
		slices.SortFunc(drafts, func(a, b *draft) int {
			return cmp.Or(cmp.Compare(rank[a], rank[b]), cmp.Compare(a.policy.Namespace, b.policy.Namespace),
				cmp.Compare(a.policy.Name, b.policy.Name))
		})
		usages := map[string]usage{}
		kept = nil
		for _, d := range drafts {
			key, limit := d.policy.Namespace, namespaceLimit
			if ofNode {
				key, limit = "", nodeLimit
			}
			a := usages[key]
			total := x.costWith(a, d, at)
			scarcest, part := total.share(limit)
			if part > 1 {
				refused = append(refused, refusal{d.policy.Namespace, d.policy.Name, scarcest, ofNode, d.cluster != nil})
				continue
			}
			usages[key], rank[d] = a.add(d, total), part
			kept = append(kept, d)
		}
		drafts = kept
	}
	return kept, refused
}

func (a usage) add(d *draft, total cost) usage {
	a.used = total
	if a.counted == nil {
		a.counted = map[string]bool{}
	}
	for name := range d.sets {
		a.counted[name] = true
	}
	return a
}
