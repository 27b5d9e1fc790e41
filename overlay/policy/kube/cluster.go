package kube

import (
	"context"
	"maps"
	"slices"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/overlay/policy"
)

// kinds is a set of the object kinds that are watched on demand: Pods on other nodes, and Nodes.
type kinds struct{ pods, nodes bool }

func (k kinds) or(other kinds) kinds { return kinds{k.pods || other.pods, k.nodes || other.nodes} }

// needsOf returns the kinds of objects that a rule needs to match all its peers.
func needsOf(r policy.ClusterRule) (k kinds) {
	for _, p := range r.Peers {
		k = k.or(kinds{pods: p.Namespaces != nil, nodes: p.Nodes != nil})
	}
	return k
}

// clusterState is the part of a join for cluster policies.
type clusterState struct {
	policies map[string]policy.ClusterPolicy // nil until they are listed
	needs    kinds
	denies   kinds // what the Deny and Pass rules need
	assumed  kinds // the kinds that counted as listed when the policies were passed on; see withholdAccepts
}

// clusterSink passes cluster policies to the sink, and records their needs. Its methods need join.mu.
type clusterSink struct{ *join }

func (s clusterSink) Replace(all []policy.ClusterPolicy) {
	s.cluster.policies = map[string]policy.ClusterPolicy{}
	s.record(all)
	s.hold.add(anyNamespace, func() { s.sink.ClusterPolicies.Replace(s.forSink(all)) })
}

func (s clusterSink) Set(policies ...policy.ClusterPolicy) {
	s.record(policies)
	s.hold.add(anyNamespace, func() { s.sink.ClusterPolicies.Set(s.forSink(policies)...) })
}

func (s clusterSink) Delete(policies ...policy.ClusterPolicy) {
	for _, p := range policies {
		delete(s.cluster.policies, p.Name)
	}
	s.record(nil)
	s.hold.add(anyNamespace, func() { s.sink.ClusterPolicies.Delete(policies...) })
}

// record stores the policies, and recomputes what all cluster policies need.
func (s clusterSink) record(policies []policy.ClusterPolicy) {
	for _, p := range policies {
		s.cluster.policies[p.Name] = p
	}

	s.cluster.needs, s.cluster.denies = kinds{}, kinds{}
	for _, p := range s.cluster.policies {
		for _, r := range slices.Concat(p.Ingress, p.Egress) {
			s.cluster.needs = s.cluster.needs.or(needsOf(r))
			if r.Action != policy.Accept {
				s.cluster.denies = s.cluster.denies.or(needsOf(r))
			}
		}
	}
}

// forSink returns the versions of the policies that are safe with the present lists.
func (s clusterSink) forSink(policies []policy.ClusterPolicy) (passed []policy.ClusterPolicy) {
	for _, p := range policies {
		passed = append(passed, withholdAccepts(p, s.cluster.assumed))
	}
	return passed
}

// withholdAccepts disables each Accept of networks that follows a Deny or Pass whose peers are not listed yet. These
// peers would miss the earlier rule, and could be accepted by IP. Only rules of the same policy are compared.
func withholdAccepts(p policy.ClusterPolicy, listed kinds) policy.ClusterPolicy {
	var before kinds
	p.Egress = slices.Clone(p.Egress)
	for i, r := range p.Egress {
		switch {
		case r.Action != policy.Accept:
			before = before.or(needsOf(r))
		case listed.or(before) != listed && // an earlier rule needs a kind that is not listed
			slices.ContainsFunc(r.Peers, func(p policy.ClusterPeer) bool { return len(p.Networks) > 0 }):
			p.Egress[i].Unsupported = "waits for the list of the Pods or Nodes that an earlier rule selects"
		}
	}
	return p
}

// reviewWithheld delivers the cluster policies again when a list of Pods or Nodes becomes available or is dropped.
// Before the start, all kinds count as listed: the sink does nothing until then, and the start waits for the needed
// lists.
func (j *join) reviewWithheld() {
	listed := kinds{
		pods:  !j.started || j.listed(scope{}) || j.coverage == covered, // rules fail closed in the Pod CIDRs
		nodes: !j.started || j.listed(scope{nodes: true}),
	}
	if listed == j.cluster.assumed {
		return
	}

	j.cluster.assumed = listed
	if len(j.cluster.policies) > 0 {
		clusterSink{j}.Set(slices.Collect(maps.Values(j.cluster.policies))...)
	}
}

// watchNodes feeds the Nodes to the sink until ctx ends.
func (w *watch) watchNodes(ctx context.Context) error {
	r := w.join.run
	feed, err := newFeed(r, kubewatch.Resource{Kind: "Node", Name: "nodes"}, r.opts.Informers.Nodes,
		func(n *corev1.Node) (policy.Node, bool) { return ConvertNode(n), true })
	if err != nil {
		return err
	}

	q := &nodeQueue{queue: queue[policy.Node]{keyOf: func(n policy.Node) key { return key{name: n.Name} }}}
	r.stopOnError(feed(ctx, q, func(failure kubewatch.Failure) {
		w.deliver(func() bool { return q.deliver(w.join.sink.Nodes) }, failure)
	}))
	return nil
}

// A nodeQueue drops the updates that do not change labels or addresses, such as heartbeats.
type nodeQueue struct {
	queue[policy.Node]
	known map[string]policy.Node
}

func (q *nodeQueue) Replace(all []policy.Node, version string) {
	q.known = make(map[string]policy.Node, len(all))
	for _, n := range all {
		q.known[n.Name] = n
	}
	q.queue.Replace(all, version)
}

func (q *nodeQueue) Set(n policy.Node) bool {
	if old, ok := q.known[n.Name]; ok && old.Labels == n.Labels && slices.Equal(old.Addresses, n.Addresses) {
		return false
	}

	q.known[n.Name] = n
	return q.queue.Set(n)
}

func (q *nodeQueue) Delete(n policy.Node) bool {
	delete(q.known, n.Name)
	return q.queue.Delete(n)
}
