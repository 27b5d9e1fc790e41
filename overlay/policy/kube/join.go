package kube

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/policy"
)

const reviewPause = 2 * time.Second // between two checks of unverified addresses

// A join makes one stream of pods out of two watches. The first has the pods of this node, and the second,
// which runs on demand, the pods of the other nodes. No pod is in both, so their order does not matter. A name can be
// in both while a StatefulSet moves its pod; the pod of this node then wins, because it may need isolation.
//
// The policies of both kinds pass the join, because they decide which watches on demand run.
type join struct {
	run  *run
	sink policy.Sink

	pods, nodes *demand // for the pods of other nodes, and for the Nodes

	mu         sync.Mutex // also held during calls of the sink
	own        side
	peers      side
	needs      needs        // nil until the policies are listed
	started    bool         // the sink has had a list of pods
	unverified map[key]bool // the pods whose published addresses are outside the Pod CIDRs of their node

	cluster     clusterState
	nodesListed bool

	reportedMissing bool // the arguments of the last OnPeers
	reportedCauses  [2]string
}

func newJoin(r *run, sink policy.Sink) *join {
	j := &join{run: r, sink: sink, unverified: map[key]bool{}, cluster: clusterState{assumed: kinds{true, true}}}
	j.own.join, j.peers.join = j, j
	j.pods = &demand{
		join: j, name: "pods of other nodes", changed: make(chan struct{}, 1), forget: j.forgetPeers,
		needed: func() bool { return len(j.needs) > 0 || j.cluster.needs.pods },
		listed: func() bool { return j.peers.pods != nil },
	}
	j.nodes = &demand{
		join: j, name: "nodes as peers", changed: make(chan struct{}, 1), forget: j.forgetNodes,
		needed: func() bool { return j.cluster.needs.nodes && sink.Nodes != nil },
		listed: func() bool { return j.nodesListed },
	}
	return j
}

func (j *join) ownPod(p *corev1.Pod) (*entry, bool) {
	if p.Spec.NodeName != j.run.opts.Node { // an informer may have all Pods of the cluster
		return &entry{Pod: policy.Pod{Namespace: p.Namespace, Name: p.Name}}, false
	}
	return entryOf(p)
}

func (j *join) peerPod(p *corev1.Pod) (*entry, bool) {
	e, wanted := entryOf(p)
	return e, wanted && e.Node != j.run.opts.Node
}

// A side has the pods of one watch. Its methods need join.mu.
type side struct {
	join *join
	pods map[key]*entry // nil until they are listed
}

func (s *side) Replace(all []*entry) {
	old := s.pods
	s.pods = make(map[key]*entry, len(all))
	for _, e := range all {
		s.pods[entryKey(e)] = e
	}
	changed := slices.Collect(maps.Keys(s.pods))
	for k := range old {
		if s.pods[k] == nil {
			changed = append(changed, k)
		}
	}
	s.join.pass(changed)
}

func (s *side) Set(entries ...*entry) {
	var changed []key
	for _, e := range entries {
		s.pods[entryKey(e)] = e
		changed = append(changed, entryKey(e))
	}
	s.join.pass(changed)
}

func (s *side) Delete(entries ...*entry) {
	var changed []key
	for _, e := range entries {
		if k := entryKey(e); s.pods[k] != nil {
			delete(s.pods, k)
			changed = append(changed, k)
		}
	}
	s.join.pass(changed)
}

// pass delivers the present state of some names.
func (j *join) pass(changed []key) {
	if !j.started {
		return
	}
	set := make([]policy.Pod, 0, len(changed))
	var deleted []policy.Pod
	for _, k := range changed {
		if pod, exists := j.pod(k); exists {
			set = append(set, pod)
		} else {
			deleted = append(deleted, pod)
		}
	}
	if len(set) > 0 {
		j.sink.Pods.Set(set...)
	}
	if len(deleted) > 0 {
		j.sink.Pods.Delete(deleted...)
	}
}

// pod returns the pod with a name, and records whether its published addresses are unverified.
func (j *join) pod(k key) (_ policy.Pod, exists bool) {
	delete(j.unverified, k)
	e := j.own.pods[k]
	if e == nil {
		e = j.peers.pods[k]
	}
	if e == nil {
		return policy.Pod{Namespace: k.namespace, Name: k.name}, false
	}
	pod := e.Pod
	if e.published == nil || j.run.opts.PodCIDRs == nil {
		return pod, true
	}
	prefixes := j.run.opts.PodCIDRs(e.Node)
	for _, a := range e.published.addresses {
		if !slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Contains(a) }) {
			j.unverified[k] = true
			return pod, true
		}
	}
	pod.Addresses, pod.Since = e.published.addresses, e.published.since
	return pod, true
}

// recheckUnverified checks published addresses again, because a Node can arrive after its Pods.
func (j *join) recheckUnverified(ctx context.Context) {
	for wait.Sleep(ctx, reviewPause) {
		j.mu.Lock()
		var accepted []key
		for _, k := range slices.Collect(maps.Keys(j.unverified)) {
			j.pod(k)
			if !j.unverified[k] {
				accepted = append(accepted, k)
			}
		}
		j.pass(accepted)
		j.mu.Unlock()
	}
}

// change runs a change of the fields, and then starts the sink or calls OnPeers if that is due.
func (j *join) change(do func()) {
	j.mu.Lock()
	defer j.mu.Unlock()
	do()
	missing := j.pods.missing() || j.nodes.missing()
	listed := j.needs != nil && (j.cluster.policies != nil || j.sink.ClusterPolicies == nil)
	if !j.started && j.own.pods != nil && listed && !missing {
		j.start()
	}
	j.reviewWithheld()
	causes := [2]string{j.pods.failure.Cause, j.nodes.failure.Cause}
	if onPeers := j.run.opts.OnPeers; onPeers != nil && (missing != j.reportedMissing || causes != j.reportedCauses) {
		j.reportedMissing, j.reportedCauses = missing, causes
		onPeers(missing, errors.Join(j.pods.failure.Err, j.nodes.failure.Err))
	}
}

// start delivers the first list. An earlier one would remove allowed peers from the rules of the previous process.
func (j *join) start() {
	all := make([]policy.Pod, 0, len(j.own.pods)+len(j.peers.pods))
	for k := range j.own.pods {
		pod, _ := j.pod(k)
		all = append(all, pod)
	}
	for k := range j.peers.pods {
		if j.own.pods[k] == nil {
			pod, _ := j.pod(k)
			all = append(all, pod)
		}
	}
	if j.sink.Nodes != nil && !j.nodesListed {
		j.sink.Nodes.Replace(nil)
	}
	j.sink.Pods.Replace(all)
	j.started = true
}

func (j *join) deliverOwn(q *queue[*entry]) {
	j.change(func() {
		q.deliver(&j.own)
		if p := j.run.opts.Publisher; p != nil {
			p.change(func() { p.pods = maps.Clone(j.own.pods) })
		}
	})
}

func (j *join) deliverPolicies(q *queue[policy.Policy]) {
	j.changePolicies(func() { q.deliver(policySink{j}) })
}

// changePolicies is change for policies of either kind.
func (j *join) changePolicies(do func()) {
	j.change(func() {
		do()
		wait.Notify(j.pods.changed)
		wait.Notify(j.nodes.changed)
		if p := j.run.opts.Publisher; p != nil {
			needed := j.needs.namespaces()
			needed[anyNamespace] = needed[anyNamespace] || j.cluster.needs.pods
			p.change(func() { p.needed = needed })
		}
	})
}

// watchPeers returns when ctx ends.
func (j *join) watchPeers(ctx context.Context) error {
	feed, err := newFeed(j.run, podResource(), j.run.opts.Informers.Pods, j.peerPod)
	if err != nil {
		return err
	}
	q := &queue[*entry]{keyOf: entryKey}
	j.run.end(feed(ctx, q, func(failure kubewatch.Failure) {
		j.pods.deliver(func() { q.deliver(&j.peers) }, failure)
	}))
	return nil
}

func (j *join) forgetPeers() {
	j.peers.Replace(nil)
	j.peers.pods = nil
}

// needs has the policies that need pods of other nodes, each with the namespace of these pods or with anyNamespace.
type needs map[key]string

const anyNamespace = ""

func (n needs) set(p policy.Policy) {
	k := policyKey(p)
	delete(n, k)
	for _, isolation := range []*policy.Isolation{p.Ingress, p.Egress} {
		if isolation == nil {
			continue
		}
		for _, rule := range isolation.Allow {
			// The destination defines the number of a named port, also if a block selects it.
			named := isolation == p.Egress && slices.ContainsFunc(rule.Ports, func(p policy.Port) bool { return p.Name != "" })
			if named && len(rule.Peers) == 0 {
				n[k] = anyNamespace
				return
			}
			for _, peer := range rule.Peers {
				switch {
				case peer.Namespaces != nil, peer.Block != nil && named:
					n[k] = anyNamespace
					return
				case peer.Block == nil:
					n[k] = p.Namespace
				}
			}
		}
	}
}

func (n needs) namespaces() map[string]bool {
	set := map[string]bool{}
	for _, namespace := range n {
		set[namespace] = true
	}
	return set
}

// policySink passes policies to the sink, and records their needs. Its methods need join.mu.
type policySink struct{ *join }

func (s policySink) Replace(all []policy.Policy) {
	s.sink.Policies.Replace(all)
	s.needs = needs{}
	for _, p := range all {
		s.needs.set(p)
	}
}

func (s policySink) Set(policies ...policy.Policy) {
	s.sink.Policies.Set(policies...)
	for _, p := range policies {
		s.needs.set(p)
	}
}

func (s policySink) Delete(policies ...policy.Policy) {
	s.sink.Policies.Delete(policies...)
	for _, p := range policies {
		delete(s.needs, policyKey(p))
	}
}
