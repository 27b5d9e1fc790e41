package policy

import (
	"cmp"
	"maps"
	"net/netip"
	"reflect"
	"slices"

	"github.com/cnikit/cnikit/internal/codes"
)

// clusterIndex is the part of an index that only cluster policies need.
type clusterIndex struct {
	clusterPolicies map[string]*ClusterPolicy
	ordered         []*ClusterPolicy // by precedence; nil after a change
	faults          map[string]error // validation errors, by policy name

	listedNodes   map[string]*Node // as the source delivered them
	nodes         map[string]*Node // the same, plus the reserved addresses of their Pod CIDRs
	nodesAt       map[netip.Addr][]*Node
	clusterDrafts map[*ClusterPolicy]*draft
	tiered        [directions]map[netip.Addr]tiers // by local pod IP

	plans    map[string]*treePlan // by the name of the tier chain
	inBudget map[treePart]bool    // the parts that fit the budget when the chains were last built
}

func newClusterIndex() clusterIndex {
	return clusterIndex{
		clusterPolicies: map[string]*ClusterPolicy{}, faults: map[string]error{},
		listedNodes: map[string]*Node{}, nodes: map[string]*Node{}, nodesAt: map[netip.Addr][]*Node{},
	}
}

func (x *index) setClusterPolicy(p ClusterPolicy) {
	if reflect.DeepEqual(x.clusterPolicies[p.Name], &p) {
		return
	}

	x.deleteClusterPolicy(p)
	x.clusterPolicies[p.Name] = &p
	x.ordered = nil
	x.stale = true

	if err := p.Validate(); err != nil {
		x.faults[p.Name] = newProblem(codes.InvalidPolicy, p.Name, err, "")
		x.problemsStale = true
	}
}

func (x *index) deleteClusterPolicy(p ClusterPolicy) {
	if x.clusterPolicies[p.Name] == nil {
		return
	}

	x.ordered = nil
	x.stale, x.problemsStale = true, true
	delete(x.clusterPolicies, p.Name)
	delete(x.faults, p.Name)
}

func (x *index) replaceClusterPolicies(all []ClusterPolicy) {
	replace(x.clusterPolicies, all, func(p ClusterPolicy) string { return p.Name }, x.setClusterPolicy,
		x.deleteClusterPolicy)
}

// replace sets all objects, and removes the known ones that are not among them.
func replace[K comparable, T any](known map[K]*T, all []T, name func(T) K, set, remove func(T)) {
	unlisted := maps.Clone(known)
	for _, object := range all {
		delete(unlisted, name(object))
		set(object)
	}

	for _, object := range unlisted {
		remove(*object)
	}
}

// setNode adds or replaces a node. The reserved IPs of its Pod CIDRs count as its addresses too.
func (x *index) setNode(listed Node) {
	n := listed
	n.Addresses = normalize(n.Addresses)
	for _, c := range x.cidrsOf[n.Name] {
		n.Addresses = append(n.Addresses, c.Reserved...)
	}

	if reflect.DeepEqual(x.nodes[n.Name], &n) {
		x.listedNodes[n.Name] = &listed
		return
	}

	x.deleteNode(n)
	x.listedNodes[n.Name], x.nodes[n.Name] = &listed, &n
	for _, a := range n.Addresses {
		x.nodesAt[a] = append(x.nodesAt[a], &n)
	}
	x.touchNode(&n, +1)
}

func (x *index) deleteNode(n Node) {
	old := x.nodes[n.Name]
	if old == nil {
		return
	}

	delete(x.listedNodes, n.Name)
	delete(x.nodes, n.Name)
	unlist(x.nodesAt, old, old.Addresses)
	x.touchNode(old, -1)
}

func (x *index) replaceNodes(all []Node) {
	replace(x.nodes, all, func(n Node) string { return n.Name }, x.setNode, x.deleteNode)
}

// touchNode records that a node was added, or removed if sign is -1.
func (x *index) touchNode(n *Node, sign int) {
	x.countNode(n, sign)
	x.markDirty(n.Addresses...)
}

// selectsNode reports whether one of the query's node selectors matches n.
func (q *query) selectsNode(n *Node) bool {
	return slices.ContainsFunc(q.nodes, func(s Selector) bool { return s.Matches(n.Labels) })
}

// A match is the result of applying a selector to labels that may be unknown. An uncertain match must not allow
// anything, so an Accept rule is then skipped, and any other rule denies.
type match int

const (
	noMatch match = iota
	maybeMatch
	fullMatch
)

// match applies the selector to labels that may be unknown.
func (s Selector) match(l Labels, known bool) match { return s.certainty(s.Matches(l), known) }

// certainty qualifies a result of [Selector.Matches]. For unknown labels, only the empty selector is certain to match.
func (s Selector) certainty(matches, known bool) match {
	switch {
	case len(s) > 0 && !known:
		return maybeMatch
	case matches:
		return fullMatch
	}
	return noMatch
}

// matchPod matches a pod's labels. p is nil if the source has not delivered the pod.
func (s Selector) matchPod(p *Pod) match {
	if p == nil {
		return s.match(Labels{}, false)
	}
	return s.match(p.Labels, true)
}

func (x *index) matchNamespace(s Selector, namespace string) match {
	labels, known := x.namespaces[namespace]
	return s.match(labels, known)
}

// A subject is a cluster policy that selects a pod, or may do so.
type subject struct {
	policy *ClusterPolicy
	sure   bool // false if the match is uncertain or the tier is unknown; the rules then fail closed
}

// subjects returns the cluster policies with rules for a pod, in the order of their evaluation.
func (x *index) subjects(namespace string, pod *Pod, d direction) (found []subject) {
	if namespace == "" { // a container that is not a pod
		return nil
	}

	if x.ordered == nil {
		x.ordered = slices.SortedFunc(maps.Values(x.clusterPolicies), func(a, b *ClusterPolicy) int {
			return cmp.Or(cmp.Compare(a.tier(), b.tier()), cmp.Compare(a.Priority, b.Priority), cmp.Compare(a.Name, b.Name))
		})
	}

	for _, p := range x.ordered {
		if len(p.rules(d)) == 0 {
			continue
		}
		if m := x.matchSubject(p, namespace, pod); m != noMatch {
			found = append(found, subject{policy: p, sure: m == fullMatch && p.Tier == p.tier()})
		}
	}
	return found
}

// matchSubject compares a pod, which may be nil, with the subject of a cluster policy. An invalid subject may select
// any pod.
func (x *index) matchSubject(p *ClusterPolicy, namespace string, pod *Pod) match {
	var podLabels Labels
	if pod != nil {
		podLabels = pod.Labels
	}
	namespaceLabels, known := x.namespaces[namespace]

	validForNamespaces, matchesNamespace := x.selections.apply(p.Namespaces, namespaceLabels)
	validForPods, matchesPod := x.selections.apply(p.Pods, podLabels)
	if p.Unsupported != "" || !validForNamespaces || !validForPods {
		return maybeMatch
	}
	return min(p.Namespaces.certainty(matchesNamespace, known), p.Pods.certainty(matchesPod, pod != nil))
}

// awaitedKind returns the kind of object that the source must still deliver before an attachment's cluster policies
// are known: "pod", "namespace", or "" if nothing is missing.
func (x *index) awaitedKind(a *Attachment) string {
	pod := x.podOf(a)
	for d := range directions {
		for _, s := range x.subjects(a.Namespace, pod, d) {
			if pod == nil {
				return "pod"
			}
			if x.matchNamespace(s.policy.Namespaces, a.Namespace) == maybeMatch {
				return "namespace"
			}
		}
	}
	return ""
}

// A scope says which pods a query selects, depending on how certain their match is.
type scope int

const (
	ofKnownPods scope = iota // for NetworkPolicies, which only allow: unknown labels do not match
	sure                     // pods that certainly match
	possible                 // sure or doubtful
	doubtful                 // pods that may match, because labels are unknown
	unresolved               // doubtful, or sure but with a port in query.names that cannot be resolved
)

// matchPeer compares a pod with the peers of a cluster policy.
func (s search) matchPeer(pod *Pod) (m match) {
	for _, selector := range s.selectors {
		m = max(m, selector.matchPod(pod))
	}
	for _, selector := range s.doubts {
		m = max(m, min(maybeMatch, selector.matchPod(pod)))
	}
	return m
}

// inScope reports whether a cluster policy's query selects a pod, which may be nil.
func (s search) inScope(pod *Pod) bool {
	switch m := s.matchPeer(pod); {
	case m == noMatch:
		return false
	case m == maybeMatch:
		return s.scope != sure
	case s.scope == unresolved:
		return slices.ContainsFunc(s.names, func(name string) bool { return !pod.resolvesPort(name) })
	}
	return s.scope != doubtful && (s.port.Name == "" || pod.resolvesPort(s.port.Name))
}
