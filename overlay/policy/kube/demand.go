package kube

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/selection"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/overlay/policy"
)

const (
	maxWatches = 32 // with more Pod watches than this, one watch of all Pods replaces them
	wideCost   = 4  // a cluster-wide watch by label counts as this many

	// The author of a policy must not be able to break a request, or to stall the source.
	maxSelector    = 1024      // bytes
	maxScopes      = 20_000    // of one policy; twice the namespaces that Kubernetes supports
	maxComparisons = 5_000_000 // the values in one namespace's namespace selectors, times the namespaces

	maxTotalComparisons = 3 * maxComparisons // for the policies of all namespaces
)

// A scope says what one watch covers: the Nodes, or some of the Pods on other nodes. The zero value is all these Pods.
type scope struct {
	nodes     bool
	namespace string // empty: all
	labels    string // a label selector
}

// supersets returns the scopes that include all objects of s, starting with s itself.
func (s scope) supersets() []scope {
	return []scope{s, {nodes: s.nodes, namespace: s.namespace}, {nodes: s.nodes, labels: s.labels}, {nodes: s.nodes}}
}

// A demand says which objects must be watched for the rules of some local pods.
type demand struct {
	scopes        map[scope]bool
	selectsPod    bool   // a policy selects one of the pods
	usesCIDRs     bool   // the Pod CIDRs take the place of a watch
	deniesUnknown bool   // a rule fails closed for each unknown pod, and not only for those in scopes
	whyAll        string // why all Pods are needed, if they are
}

// add extends the demand by another one.
func (d *demand) add(other demand) {
	maps.Copy(d.scopes, other.scopes)
	d.selectsPod = d.selectsPod || other.selectsPod
	d.usesCIDRs = d.usesCIDRs || other.usesCIDRs
	d.deniesUnknown = d.deniesUnknown || other.deniesUnknown
	d.whyAll = max(d.whyAll, other.whyAll)
}

// fewestScopes returns scopes that cover the demand, and their weighted number of filtered watches.
//
// It prefers watches of single namespaces. The API server tests each change of any Pod against a cluster-wide watch,
// and API Priority and Fairness charges the writer for that watcher, whatever its label selector.
func (d demand) fewestScopes(limit int) (scopes map[scope]bool, cost int) {
	scopes = map[scope]bool{}
	byLabels := map[string][]scope{}
	for s := range d.scopes {
		// The scope of all Pods replaces no other, because its list may take long.
		covers := func(whole scope) bool { return whole != s && whole != scope{} && d.scopes[whole] }
		if slices.ContainsFunc(s.supersets(), covers) {
			continue
		}

		scopes[s] = true
		if s.namespace != "" {
			byLabels[s.labels] = append(byLabels[s.labels], s)
			cost++
		} else if s.labels != "" {
			cost += wideCost
		}
	}

	// Beyond the limit, a watch by label is still better than reading all Pods. Start with the one that saves most.
	delete(byLabels, "")
	groups := slices.SortedFunc(maps.Values(byLabels), func(a, b []scope) int {
		return cmp.Or(cmp.Compare(len(b), len(a)), cmp.Compare(a[0].labels, b[0].labels))
	})
	for _, group := range groups {
		if cost <= limit || len(group) <= wideCost {
			break
		}

		for _, s := range group {
			delete(scopes, s)
		}
		scopes[scope{labels: group[0].labels}] = true
		cost += wideCost - len(group)
	}

	return scopes, cost
}

// A survey collects the demand of policies. Its methods need join.mu.
type survey struct {
	*join
	found   demand
	current string // names the policy that is being added
	author  string // its namespace, which pays for the comparisons
}

// surveyResults caches what surveys have found, so that a large policy is not read again for each pod and each event.
// It is valid until a policy, a namespace or the coverage changes.
type surveyResults struct {
	demands     map[key]demand      // of a policy that selects a pod; a cluster policy has no namespace
	namespaces  map[string][]string // by the text of their selector
	comparisons map[string]int      // spent on finding these namespaces, by author
	total       int                 // their sum
}

func newSurveyResults() surveyResults {
	return surveyResults{demands: map[key]demand{}, namespaces: map[string][]string{}, comparisons: map[string]int{}}
}

// demandOfNode returns the demand of all local pods, and what must be known before a policy selects one.
func (j *join) demandOfNode() demand {
	s := &survey{join: j, found: j.demandOf(slices.Collect(maps.Values(j.own.pods))...), current: "a ClusterNetworkPolicy"}
	if s.found.deniesUnknown {
		s.found.scopes[scope{}] = true
	}

	// A Deny does not match an unknown node, nor an unknown pod outside the Pod CIDRs.
	if j.cluster.needs.nodes {
		s.addNodes()
	}
	if j.cluster.denies.pods {
		s.addEveryPod(false) // regardless of named ports
	}

	// An informer already has all Pods, so using them costs no request.
	if j.run.opts.Informers.Pods != nil && (len(j.needs) > 0 || j.cluster.needs.pods) {
		s.dropPodScopes()
		s.found.scopes[scope{}] = true
		s.found.usesCIDRs, s.found.whyAll = false, ""
	}

	return s.found
}

// demandOf returns the demand of some local pods. It may overestimate, for example for invalid rules.
func (j *join) demandOf(pods ...*entry) demand {
	found := demand{scopes: map[scope]bool{}}
	byNamespace := map[string][]*entry{}
	for _, e := range pods {
		byNamespace[e.Namespace] = append(byNamespace[e.Namespace], e)
	}

	for namespace, pods := range byNamespace {
		for _, p := range j.policies[namespace] {
			if slices.ContainsFunc(pods, func(e *entry) bool { return p.Pods.Matches(e.Labels) }) {
				found.add(j.demandOfPolicy(policyKey(p), func(s *survey) { s.addPolicy(p) }))
			}
		}
	}
	for _, p := range j.cluster.policies {
		if j.mayApply(p, pods) {
			found.add(j.demandOfPolicy(clusterPolicyKey(p), func(s *survey) { s.addClusterPolicy(p) }))
		}
	}

	return found
}

// demandOfPolicy returns the demand of a policy that selects a local pod. It calls add unless the result is cached.
func (j *join) demandOfPolicy(k key, add func(*survey)) demand {
	if d, known := j.surveyed.demands[k]; known {
		return d
	}

	s := &survey{join: j, author: k.namespace, found: demand{scopes: map[scope]bool{}, selectsPod: true}}
	add(s)
	if s.hasTooManyScopes() {
		s.dropPodScopes()
		s.addAll("has too many different peers")
	}

	j.surveyed.demands[k] = s.found
	return s.found
}

func (s *survey) hasTooManyScopes() bool { return len(s.found.scopes) > maxScopes }

// mayApply reports whether a cluster policy may select one of the pods.
func (j *join) mayApply(p policy.ClusterPolicy, pods []*entry) bool {
	faulty := p.Validate() != nil
	return slices.ContainsFunc(pods, func(e *entry) bool {
		if faulty {
			return true // an invalid policy may apply to all pods
		}
		namespace, known := j.namespaces[e.Namespace]
		return p.Pods.Matches(e.Labels) && (!known || p.MaySelect(namespace))
	})
}

// dropPodScopes keeps only the watch of Nodes, if any.
func (s *survey) dropPodScopes() {
	needsNodes := s.found.scopes[scope{nodes: true}]
	s.found.scopes = map[scope]bool{}
	if needsNodes {
		s.addNodes()
	}
}

func (s *survey) addAll(why string) {
	s.found.scopes[scope{}] = true
	s.explainAll(why)
}

// explainAll records why the current policy needs all Pods. The result does not depend on the order of the policies.
func (s *survey) explainAll(why string) { s.found.whyAll = max(s.found.whyAll, s.current+" "+why) }

func (s *survey) addNodes() {
	if s.sink.Nodes != nil {
		s.found.scopes[scope{nodes: true}] = true
	}
}

func (s *survey) addPolicy(p policy.Policy) {
	s.current = "NetworkPolicy " + p.Namespace + "/" + p.Name
	for _, peer := range podPeers(p) {
		if peer.Namespaces == nil { // one watch serves all policies of the namespace
			s.found.scopes[scope{namespace: p.Namespace}] = true
		} else {
			s.addPeer(*peer.Namespaces, peer.Pods, peer.named)
		}
	}
}

// addClusterPolicy adds the watches that a cluster policy's peers need.
func (s *survey) addClusterPolicy(p policy.ClusterPolicy) {
	s.current = "ClusterNetworkPolicy " + p.Name
	for i, r := range slices.Concat(p.Ingress, p.Egress) {
		named := i >= len(p.Ingress) && hasNamedPort(r.Ports) // a named egress port
		for _, peer := range r.Peers {
			if peer.Nodes != nil {
				s.addNodes()
			}
			if peer.Namespaces == nil {
				continue
			}

			s.addPeer(*peer.Namespaces, peer.Pods, named)
			if r.Action != policy.Accept && len(*peer.Namespaces)+len(peer.Pods) > 0 {
				s.found.deniesUnknown = true
				s.explainAll("has a Deny or Pass that selects pods by labels")
			}
		}
	}
}

// addEveryPod adds a peer that selects all pods. The Pod CIDRs stand in for a watch, unless they do not cover all pods,
// or named is set: a named egress port needs each pod's port numbers.
func (s *survey) addEveryPod(named bool) {
	switch {
	case named:
		s.addAll("has a named egress port for any pod")
	case s.coverage == uncovered:
		s.addAll("may match pods outside the Pod CIDRs")
	default:
		s.found.usesCIDRs = true
	}
}

// addPeer adds the watches for a peer's selectors: one for each selected namespace, or a cluster-wide one if these are
// too many. named means that the peer's rule has a named egress port.
func (s *survey) addPeer(namespaces, pods policy.Selector, named bool) {
	if len(namespaces)+len(pods) == 0 {
		s.addEveryPod(named)
		return
	}
	if s.hasTooManyScopes() {
		return // all Pods will replace them
	}

	filter := filterOf(pods)
	names, few := s.selectNamespaces(namespaces)
	switch {
	case few:
		for _, name := range names {
			s.found.scopes[scope{namespace: name, labels: filter}] = true
		}
	case filter != "":
		s.found.scopes[scope{labels: filter}] = true
	default:
		s.addAll("selects pods in many namespaces without requiring a pod label")
	}
}

// selectNamespaces returns the namespaces that match a selector. few is false if they are too many to watch one by one,
// or too costly to find.
func (s *survey) selectNamespaces(selector policy.Selector) (names []string, few bool) {
	text := fmt.Sprintf("%q", selector)
	names, known := s.surveyed.namespaces[text]
	if known {
		return names, len(names) <= maxWatches
	}
	if len(selector) == 0 || !s.surveyed.spend(s.author, sizeOf(selector)*len(s.namespaces)) {
		return nil, false
	}

	for name, n := range s.namespaces {
		if len(names) <= maxWatches && selector.Matches(n.Labels) {
			names = append(names, name)
		}
	}
	s.surveyed.namespaces[text] = names
	return names, len(names) <= maxWatches
}

// spend counts comparisons for the policies of a namespace, unless they would exceed a limit. A tenant that used up the
// total would make the policies of others wait for the list of all Pods.
func (r *surveyResults) spend(author string, comparisons int) bool {
	if r.comparisons[author]+comparisons > maxComparisons || r.total+comparisons > maxTotalComparisons {
		return false
	}

	r.comparisons[author] += comparisons
	r.total += comparisons
	return true
}

// sizeOf returns the number of a selector's values. A requirement without any counts as one.
func sizeOf(selector policy.Selector) (size int) {
	for _, r := range selector {
		size += max(1, len(r.Values))
	}
	return size
}

// filterOf returns a watch's label selector, which matches at least the pods that selector does. It omits requirements
// that the API server would reject, and is empty if it is too long or would match most pods anyway.
func filterOf(selector policy.Selector) string {
	if sizeOf(selector) > maxSelector { // each value takes at least a byte
		return ""
	}

	operators := map[policy.Operator]selection.Operator{
		policy.In: selection.In, policy.NotIn: selection.NotIn,
		policy.Exists: selection.Exists, policy.DoesNotExist: selection.DoesNotExist,
	}
	var requirements []labels.Requirement
	for _, r := range selector {
		requirement, err := labels.NewRequirement(r.Key, operators[r.Operator], r.Values)
		if err == nil {
			requirements = append(requirements, *requirement)
		}
	}

	filter := labels.NewSelector().Add(requirements...) // in one call, because each one sorts them
	text := filter.String()
	if filter.Matches(labels.Set{}) || len(text) > maxSelector {
		return ""
	}
	return text
}

// A coverage says whether the sink's Pod CIDRs contain all pod IPs, judging by the pods on this node.
type coverage int

const (
	undecided coverage = iota // the CIDRs of this node may still arrive
	covered
	uncovered
)

// findCoverage checks whether j.cidrs contain the IPs of all local pods.
func (j *join) findCoverage() coverage {
	if j.sink.PodCIDRs == nil || j.run.opts.PodCIDRs == nil {
		return uncovered
	}

	switch {
	case j.cidrs == nil && time.Since(j.began) < kubewatch.Late:
		return undecided
	case j.cidrs == nil:
		return uncovered
	}

	for _, e := range j.own.pods {
		if !within(j.cidrs, j.localAddresses(e)) {
			return uncovered
		}
	}
	return covered
}

// within reports whether every address is in one of the prefixes.
func within(prefixes []netip.Prefix, addresses []netip.Addr) bool {
	for _, a := range addresses {
		if !contains(prefixes, a) {
			return false
		}
	}
	return true
}

func contains(prefixes []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Contains(a) })
}

func hasNamedPort(ports []policy.Port) bool {
	return slices.ContainsFunc(ports, func(p policy.Port) bool { return p.Name != "" })
}

// A podPeer is a peer that can only be resolved with Pod objects.
type podPeer struct {
	policy.Peer
	named bool // its rule has a named egress port
}

// podPeers returns the peers of a policy for which the source must deliver Pods.
func podPeers(p policy.Policy) (peers []podPeer) {
	everyPod := podPeer{Peer: policy.Peer{Namespaces: &policy.Selector{}}, named: true}
	for _, isolation := range []*policy.Isolation{p.Ingress, p.Egress} {
		if isolation == nil {
			continue
		}
		for _, rule := range isolation.Allow {
			// The destination pod defines the number of a named port, even if an ipBlock selects it.
			named := isolation == p.Egress && hasNamedPort(rule.Ports)
			if named && len(rule.Peers) == 0 {
				peers = append(peers, everyPod)
			}
			for _, peer := range rule.Peers {
				if peer.Block == nil {
					peers = append(peers, podPeer{peer, named})
				} else if named {
					peers = append(peers, everyPod)
				}
			}
		}
	}
	return peers
}

// needs maps each policy that has pod peers to the namespace of these peers, or to anyNamespace. Unlike a demand, it
// includes the policies that select no local pod.
type needs map[key]string

const anyNamespace = ""

func (n needs) set(p policy.Policy) {
	k := policyKey(p)
	delete(n, k)
	for _, peer := range podPeers(p) {
		if peer.Namespaces != nil {
			n[k] = anyNamespace
			return
		}
		n[k] = p.Namespace
	}
}

func (n needs) namespaces() map[string]bool {
	set := map[string]bool{}
	for _, namespace := range n {
		set[namespace] = true
	}
	return set
}
