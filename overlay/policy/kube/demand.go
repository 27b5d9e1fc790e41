package kube

import (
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
	maxWatches    = 32 // beyond that, one watch of all Pods replaces them
	fewNamespaces = 4  // beyond that, one watch with a label selector replaces a watch in each

	// The author of a policy must not be able to break a request, or to stall the source.
	maxSelector    = 1024      // bytes
	maxComparisons = 5_000_000 // of selectors with namespaces
)

// A scope is the objects of one watch: the Nodes, or some Pods of other nodes. The zero value has all these Pods.
type scope struct {
	nodes     bool
	namespace string // empty: all
	labels    string // a label selector
}

// supersets returns the scopes that have all objects of s. The first is s.
func (s scope) supersets() []scope {
	return []scope{s, {nodes: s.nodes, namespace: s.namespace}, {nodes: s.nodes, labels: s.labels}, {nodes: s.nodes}}
}

// A demand has the objects that the rules of some local pods need.
type demand struct {
	scopes         map[scope]bool
	usesCIDRs      bool // the Pod CIDRs take the place of a watch
	deniesUnlisted bool // a rule fails closed for each unknown pod
}

// cost counts a watch in all namespaces several times, because the API server tests each change of any Pod for it.
func (d demand) cost() (watches int) {
	for s := range d.scopes {
		switch {
		case s.namespace != "":
			watches++
		case s.labels != "":
			watches += fewNamespaces
		}
	}
	return watches
}

// A survey finds a demand. Its methods need join.mu.
type survey struct {
	*join
	found demand
}

// demandOf returns the demand of some local pods. It may exceed their need, as for invalid rules.
func (j *join) demandOf(pods ...*entry) demand {
	s := &survey{j, demand{scopes: map[scope]bool{}}}
	byNamespace := map[string][]*entry{}
	for _, e := range pods {
		byNamespace[e.Namespace] = append(byNamespace[e.Namespace], e)
	}
	for namespace, pods := range byNamespace {
		for _, p := range j.policies[namespace] {
			if slices.ContainsFunc(pods, func(e *entry) bool { return p.Pods.Matches(e.Labels) }) {
				s.addPolicy(p)
			}
		}
	}
	for _, p := range j.cluster.policies {
		s.addClusterPolicy(p, pods)
	}
	maps.DeleteFunc(s.found.scopes, func(part scope, _ bool) bool {
		return slices.ContainsFunc(part.supersets(), func(whole scope) bool {
			return whole != part && whole != scope{} && s.found.scopes[whole] // the list of all Pods may take long
		})
	})
	if j.cluster.needs.nodes && j.sink.Nodes != nil { // for any pod, because a Deny misses an unknown node
		s.found.scopes[scope{nodes: true}] = true
	}
	if j.run.opts.Informers.Pods != nil && (len(j.needs) > 0 || j.cluster.needs.pods) { // they cost no request
		maps.DeleteFunc(s.found.scopes, func(part scope, _ bool) bool { return !part.nodes })
		s.addAll()
		s.found.usesCIDRs = false
	}
	return s.found
}

func (s *survey) addAll() { s.found.scopes[scope{}] = true }

func (s *survey) addPolicy(p policy.Policy) {
	for _, peer := range podPeers(p) {
		if peer.Namespaces == nil { // one watch serves all policies of the namespace
			s.found.scopes[scope{namespace: p.Namespace}] = true
		} else {
			s.addPeer(*peer.Namespaces, peer.Pods, peer.named)
		}
	}
}

func (s *survey) addClusterPolicy(p policy.ClusterPolicy, pods []*entry) {
	faulty := p.Validate() != nil // it may apply to all pods
	applies := slices.ContainsFunc(pods, func(e *entry) bool {
		namespace, known := s.namespaces[e.Namespace]
		return faulty || p.Pods.Matches(e.Labels) && (!known || p.MaySelect(namespace))
	})
	for i, r := range slices.Concat(p.Ingress, p.Egress) {
		named := i >= len(p.Ingress) && hasName(r.Ports)
		for _, peer := range r.Peers {
			denies := r.Action != policy.Accept
			switch {
			case peer.Namespaces == nil:
			case denies && s.coverage != covered:
				// The rule misses unknown pods, so they must be known before it gets a local pod.
				s.addEveryPod(false)
			case !applies:
			case denies && len(*peer.Namespaces)+len(peer.Pods) > 0:
				s.found.deniesUnlisted = true
				s.addAll()
			default:
				s.addPeer(*peer.Namespaces, peer.Pods, named)
			}
		}
	}
}

// addEveryPod adds a peer that selects all pods. With a named port for egress, it needs their ports.
func (s *survey) addEveryPod(named bool) {
	if named || s.coverage == uncovered {
		s.addAll()
		return
	}
	s.found.usesCIDRs = true
}

func (s *survey) addPeer(namespaces, pods policy.Selector, named bool) {
	if len(namespaces)+len(pods) == 0 {
		s.addEveryPod(named)
		return
	}
	filter := filterOf(pods)
	names, few := s.selectNamespaces(namespaces)
	if !few || filter != "" && len(names) > fewNamespaces {
		names = []string{""}
	}
	for _, name := range names {
		s.found.scopes[scope{namespace: name, labels: filter}] = true
	}
}

// selectNamespaces reports false if the namespaces are too many for a watch in each, or too costly to find.
func (j *join) selectNamespaces(selector policy.Selector) (names []string, few bool) {
	text := fmt.Sprintf("%q", selector)
	names, known := j.selected[text]
	if len(selector) == 0 || !known && len(j.selected)*len(j.namespaces) > maxComparisons {
		return nil, false
	}
	if !known {
		for name, n := range j.namespaces {
			if len(names) <= maxWatches && selector.Matches(n.Labels) {
				names = append(names, name)
			}
		}
		j.selected[text] = names
	}
	return names, len(names) <= maxWatches
}

// filterOf returns a label selector for at least the pods of a selector. It omits what the API server would refuse, and
// is empty if it would let most pods pass anyway.
func filterOf(selector policy.Selector) string {
	operators := map[policy.Operator]selection.Operator{
		policy.In: selection.In, policy.NotIn: selection.NotIn,
		policy.Exists: selection.Exists, policy.DoesNotExist: selection.DoesNotExist,
	}
	filter := labels.NewSelector()
	for _, r := range selector {
		requirement, err := labels.NewRequirement(r.Key, operators[r.Operator], r.Values)
		if err == nil {
			filter = filter.Add(*requirement)
		}
	}
	text := filter.String()
	if filter.Matches(labels.Set{}) || len(text) > maxSelector {
		return ""
	}
	return text
}

// A coverage says whether the sink's Pod CIDRs have the addresses of all pods. The pods of this node are the sample.
type coverage int

const (
	undecided coverage = iota // the CIDRs of this node may still arrive
	covered
	uncovered
)

func (j *join) findCoverage() coverage {
	if j.sink.PodCIDRs == nil || j.run.opts.PodCIDRs == nil {
		return uncovered
	}
	if now := j.run.opts.PodCIDRs(j.run.opts.Node); len(now) > 0 { // the pods outlive a deleted Node
		j.cidrs = now
	}
	switch {
	case j.cidrs == nil && time.Since(j.began) < kubewatch.Late:
		return undecided
	case j.cidrs == nil:
		return uncovered
	}
	for _, e := range j.own.pods {
		if !within(j.cidrs, e.Addresses) {
			return uncovered
		}
	}
	return covered
}

func within(prefixes []netip.Prefix, addresses []netip.Addr) bool {
	for _, a := range addresses {
		if !slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Contains(a) }) {
			return false
		}
	}
	return true
}

func hasName(ports []policy.Port) bool {
	return slices.ContainsFunc(ports, func(p policy.Port) bool { return p.Name != "" })
}

// A podPeer is a peer that needs Pods.
type podPeer struct {
	policy.Peer
	named bool // its rule has a named port for egress
}

func podPeers(p policy.Policy) (peers []podPeer) {
	everyPod := podPeer{policy.Peer{Namespaces: &policy.Selector{}}, true}
	for _, isolation := range []*policy.Isolation{p.Ingress, p.Egress} {
		if isolation == nil {
			continue
		}
		for _, rule := range isolation.Allow {
			// The destination defines the number of a named port, also if a block selects it.
			named := isolation == p.Egress && hasName(rule.Ports)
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

// needs has the policies that need pods as peers on any node, each with the namespace of these pods or with
// anyNamespace.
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
