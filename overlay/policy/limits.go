package policy

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
)

// A resource is something that the rules of a node have a limit for. Without limits, the author of a policy could
// exhaust the memory of the node, or delay the updates for all namespaces.
type resource int

const (
	exceptions  resource = iota // grants in chains
	peerSets                    // groups
	elements                    // of the groups
	comparisons                 // of labels, to fill the groups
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
		exceptions: 5000, peerSets: 1000, elements: 100_000 + 4*x.addresses,
		comparisons: 10_000_000 + 100*x.addresses + 1000*len(x.namespaces),
	}
	return namespace,
		cost{exceptions: 10_000, peerSets: 3000, elements: 3 * namespace[elements], comparisons: 3 * namespace[comparisons]}
}

// A refusal is a policy that isolates its pods without exceptions.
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
		return newProblem(codeOverLimit, r.name, cause, fix)
	}
	others := "of namespace " + r.namespace
	if r.ofNode {
		others = "of all namespaces"
	}
	name := r.namespace + "/" + r.name
	cause := fmt.Errorf("policy %s allows nothing on this node: with the smaller policies %s it exceeds the limit for %v",
		name, others, r.lacking)
	return newProblem(codeOverLimit, name, cause, fix)
}

// A ledger knows the cost of the policies of the local pods, also of the refused ones, without building their groups.
type ledger struct {
	drafts    map[*Policy]*draft
	meters    map[string]*meter // by the name of the group
	addresses int               // of all pods
	tallies   int               // changes since the last compile
}

// A meter has the costs of a group that depend on the pods. Once measured, they follow the changes of pods.
type meter struct {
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

func newMeter(q *query) *meter {
	m := &meter{query: q, terms: 1}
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

// deepen measures the next depth.
func (x *index) deepen(m *meter) {
	m.depth++
	if len(m.query.nodes) > 0 {
		m.comparisons, m.elements = 0, 0
		for _, n := range x.nodes {
			m.tallyNode(n, +1)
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

// tally adds a pod to the meters, or with the sign -1 removes it. After many changes it is cheaper to measure again.
func (x *index) tally(pod *Pod, sign int) {
	x.addresses += sign * len(pod.Addresses)
	x.tallies++
	if x.tallies > fewAddresses {
		x.meters = nil
	}
	for _, m := range x.meters {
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

// tallyNode is like tally.
func (x *index) tallyNode(n *Node, sign int) {
	x.tallies++
	if x.tallies > fewAddresses {
		x.meters = nil
	}
	for _, m := range x.meters {
		if m.depth > ofPolicy && len(m.query.nodes) > 0 {
			m.tallyNode(n, sign)
		}
	}
}

func (m *meter) tallyNode(n *Node, sign int) {
	m.comparisons += sign * m.terms
	if m.depth == ofPods && m.query.selectsNode(n) {
		m.elements += sign * len(n.Addresses)
	}
}

// retally runs a change of the labels of a namespace.
func (x *index) retally(namespace string, change func()) {
	x.tallies++
	for _, pod := range x.pods[namespace] {
		x.tally(pod, -1)
	}
	change()
	for _, pod := range x.pods[namespace] {
		x.tally(pod, +1)
	}
}

// admit decides which policies keep their exceptions, and returns the others. The result depends only on the objects,
// not on the order of their arrival.
func (x *index) admit() []refusal {
	known, drafts, cluster := x.meters, slices.Collect(maps.Values(x.drafts)), slices.Collect(maps.Values(x.clusterDrafts))
	x.meters = make(map[string]*meter, len(known))
	for _, d := range slices.Concat(drafts, cluster) {
		d.admitted = false
		for name, g := range d.groups {
			if g.query == nil || x.meters[name] != nil {
				continue
			}
			x.meters[name] = known[name]
			if known[name] == nil {
				x.meters[name] = newMeter(g.query)
			}
		}
	}
	namespace, node := x.limits()
	ofCluster := node // a budget of their own, which the policies of namespaces cannot use up
	ofCluster[exceptions] = clusterSteps
	return append(x.admitWithin(cluster, ofCluster, ofCluster), x.admitWithin(drafts, namespace, node)...)
}

// clusterSteps is the limit for the steps of cluster policies in the chains of a node.
const clusterSteps = 50_000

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

// An account is the cost of some policies. A group that they share counts once.
type account struct {
	used cost
	paid map[string]bool
}

// with returns the cost of the account with another policy.
func (x *index) with(a account, d *draft, at depth) cost {
	total := a.used.plus(cost{exceptions: d.exceptions})
	for name, g := range d.groups {
		if !a.paid[name] {
			total = total.plus(x.costOf(x.meters[name], g, at))
		}
	}
	return total
}

func (x *index) costOf(m *meter, g *group, at depth) cost {
	c := cost{peerSets: 1, elements: 2 * len(g.spans)}
	if g.query == nil {
		return c
	}
	for m.depth < at {
		x.deepen(m)
	}
	// each namespace to fill it, and each changed address to edit it
	c[comparisons] = m.terms * (len(x.pods) + fewAddresses)
	if at >= ofNamespaces {
		c[comparisons] += m.comparisons
	}
	if at >= ofPods {
		c[elements] += m.elements
	}
	return c
}

// fit returns the policies within the limits. In a namespace the small policies come first.
// On the node, each namespace gets the same share before another gets more.
func (x *index) fit(drafts []*draft, at depth, namespaceLimit, nodeLimit cost) (kept []*draft, refused []refusal) {
	rank := make(map[*draft]float64, len(drafts))
	for _, d := range drafts {
		_, rank[d] = x.with(account{}, d, at).share(namespaceLimit)
	}
	for _, ofNode := range []bool{false, true} {
		slices.SortFunc(drafts, func(a, b *draft) int {
			return cmp.Or(cmp.Compare(rank[a], rank[b]), cmp.Compare(a.policy.Namespace, b.policy.Namespace),
				cmp.Compare(a.policy.Name, b.policy.Name))
		})
		accounts := map[string]account{}
		kept = nil
		for _, d := range drafts {
			payer, limit := d.policy.Namespace, namespaceLimit
			if ofNode {
				payer, limit = "", nodeLimit
			}
			a := accounts[payer]
			total := x.with(a, d, at)
			scarcest, part := total.share(limit)
			if part > 1 {
				refused = append(refused, refusal{d.policy.Namespace, d.policy.Name, scarcest, ofNode, d.cluster != nil})
				continue
			}
			accounts[payer], rank[d] = a.pay(d, total), part
			kept = append(kept, d)
		}
		drafts = kept
	}
	return kept, refused
}

func (a account) pay(d *draft, total cost) account {
	a.used = total
	if a.paid == nil {
		a.paid = map[string]bool{}
	}
	for name := range d.groups {
		a.paid[name] = true
	}
	return a
}
