package policy

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"slices"

	"github.com/cnikit/cnikit/internal/codes"
)

// A resource is something that a node's rules may use only up to a limit. Without limits, the author of a policy could
// exhaust the memory of the node, or delay the updates for all namespaces.
type resource int

const (
	ruleCount   resource = iota // allow rules in chains
	setCount                    // peer sets
	elements                    // elements in the peer sets
	comparisons                 // label comparisons to fill the peer sets
	resources                   // the number of resources
)

func (r resource) String() string {
	return [...]string{
		"allow rules (each list of peers counts once per port)", "distinct peer lists",
		"addresses in peer lists", "label comparisons",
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

// largestShare returns the resource for which c uses the largest fraction of the limit, and that fraction.
func (c cost) largestShare(limit cost) (scarcest resource, part float64) {
	for r := range resources {
		if p := float64(c[r]) / float64(limit[r]); p > part {
			scarcest, part = r, p
		}
	}
	return scarcest, part
}

// limits returns the budgets of one namespace and of the whole node. They grow with the cluster, so that a namespace
// can always afford a few peer sets that contain every pod.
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
	ofNode          bool // it fits the namespace's limit, but not the node's
	cluster         bool // a cluster policy, which fails closed instead
}

func (d *draft) refusal(lacking resource, ofNode bool) refusal {
	return refusal{
		namespace: d.policy.Namespace, name: d.policy.Name, lacking: lacking, ofNode: ofNode, cluster: d.cluster != nil,
	}
}

func (r refusal) compare(o refusal) int {
	return cmp.Or(cmp.Compare(r.namespace, o.namespace), cmp.Compare(r.name, o.name))
}

func (r refusal) problem() error {
	const fix = "merge or remove rules, or select fewer peers"
	if r.cluster {
		cause := fmt.Errorf("cluster policy %s fails closed on this node, so it accepts nothing and its other rules deny "+
			"all traffic: together with the smaller cluster policies it exceeds the limit for %v", r.name, r.lacking)
		return newProblem(codes.PolicyOverLimit, r.name, cause, fix)
	}

	others := "of namespace " + r.namespace
	if r.ofNode {
		others = "of all namespaces"
	}
	name := r.namespace + "/" + r.name
	cause := fmt.Errorf(
		"policy %s allows nothing on this node: together with the smaller policies %s it exceeds the limit for %v",
		name, others, r.lacking)
	return newProblem(codes.PolicyOverLimit, name, cause, fix)
}

// A budget tracks the cost of the policies that select local pods, including refused ones, without building their peer
// sets.
type budget struct {
	drafts      map[*Policy]*draft
	setCosts    map[string]*setCost // by the name of the peer set
	addresses   int                 // the number of known pod IPs
	costChanges int                 // changes since the last compile
}

// A setCost holds the costs of a peer set that depend on the pods. They are measured once, then updated as pods change.
type setCost struct {
	query                 *query
	terms                 int // label comparisons to match one pod against all peers
	comparisons, elements int
	depth                 depth
}

// A depth says how much of a cost has been measured. Measuring is expensive too, so admission goes in stages: the work
// for each depth is bounded by the costs that the previous depths have admitted.
type depth int

const (
	ofPolicy     depth = iota // what follows from the policy's text alone
	ofNamespaces              // plus the label comparisons in the namespaces that it selects
	ofPods                    // plus the set elements
)

// terms estimates the comparisons needed to match one object. Eight values count as one comparison.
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

// count returns an upper bound for the set members that a pod contributes. It does not list them, because a pod may
// have thousands of ports with one name.
func (s search) count(pod *Pod) (members int) {
	for _, a := range pod.Addresses {
		if s.has(pod, a) {
			members++
		}
	}

	if members > 0 && s.port.Name != "" {
		members *= len(pod.portsLike(s.port))
	}
	return members
}

// measure advances m to the next depth.
func (x *index) measure(m *setCost) {
	m.depth++
	if len(m.query.nodes) > 0 {
		m.comparisons, m.elements = 0, 0
		for _, n := range x.nodes {
			m.countNode(n, +1)
		}
		return
	}

	for namespace, pods := range x.podsInReach(m.query) {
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

// noteCostChange counts a change. After many, it drops the cached costs, because measuring again is then cheaper.
func (x *index) noteCostChange() {
	x.costChanges++
	if x.costChanges > fewAddresses {
		x.setCosts = nil
	}
}

// countPod adds a pod to the set costs, or removes it if sign is -1.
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

// movePod is setPod for a known pod whose labels and ports stay the same. If its new IPs change no cost, the next
// compile need not admit the policies again.
func (x *index) movePod(p Pod) {
	old, changes := x.pods[p.Namespace][p.Name], x.costChanges
	x.setPod(p)

	moved := x.pods[p.Namespace][p.Name]
	if len(old.Addresses) != len(moved.Addresses) || x.setCosts == nil {
		return
	}
	for _, m := range x.setCosts {
		if s := x.search(m.query, p.Namespace); m.depth == ofPods && s.count(old) != s.count(moved) {
			return
		}
	}
	x.costChanges = changes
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

// recount calls change, which changes a namespace's labels, and updates the set costs for the pods in that namespace.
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

// admit decides which policies keep their allow rules, and returns the others, sorted. The result depends only on the
// objects, not on the order of their arrival.
func (x *index) admit() []refusal {
	namespace, node := x.limits()
	ofCluster := node // cluster policies have a separate budget, so NetworkPolicies cannot use it up
	ofCluster[ruleCount] = maxTierRules

	drafts, oversized := dropOversized(maps.Values(x.drafts), namespace)
	cluster, oversizedOfCluster := dropOversized(maps.Values(x.clusterDrafts), ofCluster)

	// Keep the measured costs of the peer sets that are still in use.
	known := x.setCosts
	x.setCosts = make(map[string]*setCost, len(known))
	for _, d := range slices.Concat(drafts, cluster) {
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

	refused := slices.Concat(oversized, oversizedOfCluster,
		x.admitWithin(cluster, ofCluster, ofCluster), x.admitWithin(drafts, namespace, node))
	slices.SortFunc(refused, refusal.compare)
	return refused
}

// dropOversized resets the admission of all drafts, and refuses those that have too many peer sets on their own. Even
// an estimate would take too long for these: each named egress port has a set with all the peers of its rule.
func dropOversized(all iter.Seq[*draft], limit cost) (kept []*draft, refused []refusal) {
	for d := range all {
		d.admitted = false
		if len(d.sets) > limit[setCount] {
			refused = append(refused, d.refusal(setCount, false))
		} else {
			kept = append(kept, d)
		}
	}
	return kept, refused
}

// maxTierRules limits the number of tier rules in a node's chains.
const maxTierRules = 50_000

// admitWithin marks the drafts that fit the limits at every depth as admitted, and returns the others.
func (x *index) admitWithin(drafts []*draft, namespaceLimit, nodeLimit cost) (refused []refusal) {
	for at := ofPolicy; at <= ofPods; at++ {
		var more []refusal
		drafts, more = x.fitDrafts(drafts, at, namespaceLimit, nodeLimit)
		refused = append(refused, more...)
	}

	for _, d := range drafts {
		d.admitted = true
	}
	return refused
}

// A usage is the total cost of several policies. A peer set that they share counts once.
type usage struct {
	used    cost
	counted map[string]bool
}

// costWith returns what a usage would cost if d were added to it.
func (x *index) costWith(a usage, d *draft, at depth) cost {
	total := a.used.plus(cost{ruleCount: d.ruleCount})
	for name, g := range d.sets {
		if !a.counted[name] {
			total = total.plus(x.costOf(x.setCosts[name], g, at))
		}
	}
	return total
}

// roomPerSet returns how many elements each peer set can gain before a policy might be refused, and 0 if one is.
// Call it after compile.
func (x *index) roomPerSet() int {
	if len(x.rules.refused) > 0 {
		return 0
	}

	var all usage
	for _, d := range slices.Concat(slices.Collect(maps.Values(x.drafts)), slices.Collect(maps.Values(x.clusterDrafts))) {
		all = all.add(d, x.costWith(all, d, ofPods))
	}

	limit, _ := x.limits() // the smallest one
	return max(0, limit[elements]-all.used[elements]) / max(1, all.used[setCount])
}

// costOf returns the cost of a peer set at a depth, and measures it first if necessary. A range takes two elements.
func (x *index) costOf(m *setCost, g *peerSet, at depth) cost {
	c := cost{setCount: 1, elements: 2 * len(g.spans)}
	if g.query == nil {
		return c
	}

	for m.depth < at {
		x.measure(m)
	}

	// The selectors run once per namespace to fill the set, and once per changed address to edit it.
	c[comparisons] = m.terms * (len(x.pods) + fewAddresses)
	if at >= ofNamespaces {
		c[comparisons] += m.comparisons
	}
	if at >= ofPods {
		c[elements] += m.elements + x.countHoles(g.query.holes)
	}
	return c
}

// fitDrafts splits the drafts into those that fit the limits and those that do not. Within a namespace, smaller
// policies are admitted first. On the node, each namespace gets an equal share before any gets more.
func (x *index) fitDrafts(drafts []*draft, at depth, namespaceLimit, nodeLimit cost,
) (kept []*draft, refused []refusal) {
	rank := make(map[*draft]float64, len(drafts))
	for _, d := range drafts {
		_, rank[d] = x.costWith(usage{}, d, at).largestShare(namespaceLimit)
	}

	// The first round applies the namespace limit. It also ranks each draft by how much of that limit is used so far,
	// so the namespaces take turns in the second round, which applies the node limit.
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

			used := usages[key]
			total := x.costWith(used, d, at)
			scarcest, part := total.largestShare(limit)
			if part > 1 {
				refused = append(refused, d.refusal(scarcest, ofNode))
				continue
			}

			usages[key] = used.add(d, total)
			rank[d] = part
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
