package kube

import (
	"errors"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/internal/wait"
	"github.com/cnikit/cnikit/overlay/policy"
)

// A join merges several watches into one stream of pods. One watch has this node's pods, and the others, which run on
// demand, have pods on other nodes. No pod is both local and remote, so the order of their events does not matter.
// A name can be both while a StatefulSet moves its pod; the local pod then wins, because it may need isolation.
//
// Policies and namespaces also go through the join, because they decide which on-demand watches run.
type join struct {
	run     *run
	sink    policy.Sink
	began   time.Time
	changed chan struct{} // capacity 1; signals that a watch may have to start or stop

	mu         sync.Mutex // also held during calls of the sink
	own        localPods
	peers      peerPods
	started    bool         // the sink has received its first list of pods
	unverified map[key]bool // the pods whose published addresses are outside the Pod CIDRs of their node

	policies    map[string]map[string]policy.Policy // by namespace and name
	hold        hold
	needs       needs // nil until the policies are listed
	cluster     clusterState
	namespaces  map[string]policy.Namespace // nil until they are listed
	surveyed    surveyResults
	cidrs       []netip.Prefix // of this node
	coverage    coverage
	demand      demand // of all local pods
	missing     bool   // a list that the demand needs is not complete
	demandStale bool   // the demand, the lists or a deadline may have changed

	watches   map[scope]*watch
	deadlines []time.Time // of holds and unwanted watches
	crowded   bool        // the demand has too many scopes to watch each one separately

	reportedMissing bool // the arguments of the last OnPeers
	reportedCauses  [2]string
	reportedReason  string // the argument of the last OnAllPods
}

func newJoin(r *run, sink policy.Sink) *join {
	j := &join{
		run: r, sink: sink, began: time.Now(), changed: make(chan struct{}, 1),
		unverified: map[key]bool{}, cluster: clusterState{assumed: kinds{pods: true, nodes: true}},
		surveyed: newSurveyResults(), watches: map[scope]*watch{},
	}

	j.own = localPods{join: j, subjects: map[key]*subject{}, changed: map[key]bool{}}
	j.peers = peerPods{join: j, pods: map[key]*entry{}, left: map[key]departure{}, moving: map[key]time.Time{}}
	return j
}

// ownPod converts a Pod, and reports whether it counts as a local pod.
func (j *join) ownPod(p *corev1.Pod) (*entry, bool) {
	if p.Spec.NodeName != j.run.opts.Node { // an informer may have all Pods of the cluster
		return &entry{Pod: policy.Pod{Namespace: p.Namespace, Name: p.Name}}, false
	}
	return j.run.entryOf(p)
}

// localPods has the pods of this node. Its methods need join.mu.
type localPods struct {
	join     *join
	pods     map[key]*entry // nil until they are listed
	subjects map[key]*subject
	changed  map[key]bool // since the last releasePods
}

func (s *localPods) Replace(all []*entry) {
	gone := maps.Clone(s.pods)
	for _, e := range all {
		delete(gone, entryKey(e))
	}

	if s.pods == nil {
		s.pods = map[key]*entry{}
	}
	s.Set(all...)
	s.Delete(slices.Collect(maps.Values(gone))...)
}

// Set stores local pods. New labels select other policies, so they take their turn among the held changes.
func (s *localPods) Set(entries ...*entry) {
	for _, e := range entries {
		k := entryKey(e)
		switch old := s.pods[k]; {
		case old == nil, old.UID != e.UID:
			s.subjects[k] = &subject{labels: e.Labels, isNew: true, withheld: true}
		case old.Labels != e.Labels:
			relabeled := s.subjects[k]
			s.join.hold.add(k.namespace, func() {
				relabeled.labels = e.Labels
				s.join.deliverPods([]key{k})
			})
		}
		s.pods[k] = e
		s.changed[k] = true
	}
}

func (s *localPods) Delete(entries ...*entry) {
	for _, e := range entries {
		if k := entryKey(e); s.pods[k] != nil {
			delete(s.pods, k)
			delete(s.subjects, k)
			s.changed[k] = true
		}
	}
}

// deliverPods sends the current state of the named pods to the sink, and deletes those that are gone.
func (j *join) deliverPods(changed []key) {
	if !j.started {
		return
	}

	set := make([]policy.Pod, 0, len(changed))
	var deleted []policy.Pod
	for _, k := range changed {
		if pod, exists := j.resolvePod(k); exists {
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

// resolvePod returns the named pod as the sink should see it, with held labels and published IPs. It also records in
// j.unverified whether these IPs are outside the Pod CIDRs of the pod's node.
func (j *join) resolvePod(k key) (_ policy.Pod, exists bool) {
	delete(j.unverified, k)

	s := j.own.subjects[k]
	local := s != nil && !s.withheld
	e := j.peers.pods[k]
	if local {
		e = j.own.pods[k]
	}
	if e == nil {
		return policy.Pod{Namespace: k.namespace, Name: k.name}, false
	}

	pod := e.Pod
	if local {
		pod.Labels, pod.SkipUnknownPeers = s.labels, s.skipUnknown
		pod.Addresses = j.localAddresses(e)
	}

	if e.published == nil || j.run.opts.PodCIDRs == nil {
		return pod, true
	}
	if !within(j.run.opts.PodCIDRs(e.Node), e.published.addresses) {
		j.unverified[k] = true
		return pod, true
	}
	pod.Addresses, pod.Since = e.published.addresses, e.published.since
	return pod, true
}

// localAddresses returns the IPs in a local pod's status, without those that it has lost for good. After a rejoin,
// their next owner may be on another node, and in no watch, so it would get this pod's isolation and access here.
//
// A pod with a sandbox keeps all its IPs, because it must stay isolated wherever they are from.
func (j *join) localAddresses(e *entry) []netip.Addr {
	switch {
	case !e.sandboxEnded:
		return e.Addresses
	case e.Terminating: // it never gets another sandbox
		return nil
	case j.cidrs == nil:
		return e.Addresses
	}
	return slices.DeleteFunc(slices.Clone(e.Addresses), func(a netip.Addr) bool { return !contains(j.cidrs, a) })
}

// refreshCIDRs updates j.cidrs. If they have changed, the next review delivers the local pods again.
func (j *join) refreshCIDRs() {
	if j.run.opts.PodCIDRs == nil {
		return
	}

	cidrs := j.run.opts.PodCIDRs(j.run.opts.Node)
	if len(cidrs) == 0 || slices.Equal(cidrs, j.cidrs) { // keep the last ones: pods outlive a deleted Node
		return
	}

	j.cidrs, j.demandStale = cidrs, true
	for k := range j.own.pods {
		j.own.changed[k] = true
	}
}

// recheckUnverified checks published addresses again, because a Node can arrive after its Pods.
func (j *join) recheckUnverified() {
	var accepted []key
	for _, k := range slices.Collect(maps.Keys(j.unverified)) {
		j.resolvePod(k)
		if !j.unverified[k] {
			accepted = append(accepted, k)
		}
	}
	j.deliverPods(accepted)
}

// change calls do with j.mu held, acts on what it has changed, and reports the state of the watches.
func (j *join) change(do func()) {
	j.mu.Lock()
	defer j.mu.Unlock()

	do()

	if j.demandStale {
		j.refreshCIDRs()
		j.demandStale = false
		j.review()
	}
	j.report(j.missing)
}

// review updates the demand, and delivers whatever no longer has to wait.
func (j *join) review() {
	listed := j.own.pods != nil && j.namespaces != nil && j.needs != nil &&
		(j.cluster.policies != nil || j.sink.ClusterPolicies == nil)
	if now := j.findCoverage(); now != j.coverage {
		j.coverage, j.surveyed = now, newSurveyResults()
	}
	if listed {
		j.demand = j.demandOfNode()
		j.missing = j.lacks(j.demand)
		wait.Notify(j.changed)
	}

	j.reviewSubjects()
	j.reviewWithheld()
	j.releaseChanges()
	j.releasePods()

	if !j.started && listed && !j.missing {
		j.start()
	}
}

// report passes changes in the state of the on-demand watches to OnPeers, or else to OnError.
func (j *join) report(missing bool) {
	pods, nodes := j.failure(podWatches), j.failure(nodeWatch)
	causes := [2]string{pods.Cause, nodes.Cause}

	onPeers := j.run.opts.OnPeers
	if onPeers == nil {
		j.run.report(otherPods, pods)
		j.run.report(peerNodes, nodes)
	} else if missing != j.reportedMissing || causes != j.reportedCauses {
		j.reportedMissing, j.reportedCauses = missing, causes
		onPeers(missing, errors.Join(pods.Err, nodes.Err))
	}
}

// start delivers the first list of pods, once all needed lists are complete. A partial list would remove allowed peers
// from the rules that the previous process left in the kernel.
func (j *join) start() {
	all := make([]policy.Pod, 0, len(j.own.pods)+len(j.peers.pods))
	for k := range j.own.pods {
		pod, _ := j.resolvePod(k)
		all = append(all, pod)
	}
	for k := range j.peers.pods {
		if j.own.pods[k] == nil {
			pod, _ := j.resolvePod(k)
			all = append(all, pod)
		}
	}

	if j.sink.Nodes != nil && !j.listed(scope{nodes: true}) {
		j.sink.Nodes.Replace(nil) // no policy needs them, but the sink waits for a list of each kind
	}
	j.sink.Pods.Replace(all)
	j.started, j.demandStale = true, true
}

func (j *join) deliverOwn(q *queue[*entry]) {
	j.change(func() {
		q.deliver(&j.own)
		j.demandStale = true
		if p := j.run.opts.Publisher; p != nil {
			p.change(func() { p.pods = maps.Clone(j.own.pods) })
		}
	})
}

func (j *join) deliverPolicies(q *queue[policy.Policy]) {
	j.changePolicies(func() { q.deliver(policySink{j}) })
}

// changePolicies wraps change for updates of NetworkPolicies or cluster policies.
func (j *join) changePolicies(do func()) {
	j.change(func() {
		do()
		j.surveyed = newSurveyResults()
		j.demandStale = true

		if p := j.run.opts.Publisher; p != nil {
			needed := j.needs.namespaces()
			needed[anyNamespace] = needed[anyNamespace] || j.cluster.needs.pods
			p.change(func() { p.needed = needed })
		}
	})
}

// policySink passes policies to the sink, and records them. Its methods need join.mu.
type policySink struct{ *join }

func (s policySink) Replace(all []policy.Policy) {
	// The placeholders stay, because their policies may be held behind this list.
	s.hold.add(anyNamespace, func() { s.sink.Policies.Replace(append(placeholders(s.hold.gated, nil), all...)) })
	s.policies, s.needs = map[string]map[string]policy.Policy{}, needs{}
	s.record(all)
}

func (s policySink) Set(policies ...policy.Policy) {
	s.holdByNamespace(policies, s.sink.Policies.Set)
	s.record(policies)
}

// holdByNamespace adds one change for each namespace, so that none waits for another.
func (s policySink) holdByNamespace(policies []policy.Policy, deliver func(...policy.Policy)) {
	batches := map[string][]policy.Policy{}
	for _, p := range policies {
		batches[p.Namespace] = append(batches[p.Namespace], p)
	}

	for _, namespace := range slices.Sorted(maps.Keys(batches)) {
		var replaced []policy.Policy
		for _, p := range batches[namespace] {
			replaced = append(replaced, s.policies[namespace][p.Name])
		}
		s.hold.add(namespace, func() { deliver(batches[namespace]...) }, replaced...)
	}
}

func (s policySink) record(policies []policy.Policy) {
	for _, p := range policies {
		if s.policies[p.Namespace] == nil {
			s.policies[p.Namespace] = map[string]policy.Policy{}
		}
		s.policies[p.Namespace][p.Name] = p
		s.needs.set(p)
	}
}

func (s policySink) Delete(policies ...policy.Policy) {
	s.holdByNamespace(policies, s.sink.Policies.Delete)
	for _, p := range policies {
		delete(s.needs, policyKey(p))
		delete(s.policies[p.Namespace], p.Name)
		if len(s.policies[p.Namespace]) == 0 {
			delete(s.policies, p.Namespace)
		}
	}
}
