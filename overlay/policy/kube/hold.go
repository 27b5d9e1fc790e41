package kube

import (
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/overlay/policy"
)

// These limit the time for which a policy or a new local pod waits for the lists of its peers.
const (
	maxHold  = 2 * time.Second
	longHold = kubewatch.Late // where a Deny would hit every pod that is not listed
)

// A hold keeps changes of policies from the sink until the Pods that they need are listed, because the new rules would
// deny these pods meanwhile. The old rules stay in force. Later changes of either kind wait too, so that a policy is
// not deleted before its successor. It needs join.mu.
type hold struct {
	policies        deferred[policy.Policy]
	clusterPolicies deferred[policy.ClusterPolicy]

	awaited []scope
	until   time.Time
}

// deferred is a queue in the form of a sink.
type deferred[T any] struct{ queue queue[T] }

func (d *deferred[T]) Replace(all []T) { d.queue.Replace(all, "") }

func (d *deferred[T]) Set(objects ...T) {
	for _, o := range objects {
		d.queue.Set(o)
	}
}

func (d *deferred[T]) Delete(objects ...T) {
	for _, o := range objects {
		d.queue.Delete(o)
	}
}

// holdPolicies makes the undelivered changes wait for the scopes that they have added to an earlier demand.
func (j *join) holdPolicies(earlier demand) {
	h := &j.hold
	denies := !h.clusterPolicies.queue.isEmpty() && j.coverage == covered // without Pod CIDRs it misses unknown pods
	if !j.started || !denies && h.policies.queue.isEmpty() {
		return
	}
	var added []scope
	for s := range j.demand.scopes {
		if !s.nodes && !earlier.scopes[s] {
			added = append(added, s)
		}
	}
	if len(added) > 0 && len(h.awaited) == 0 { // further changes do not prolong the wait
		h.until = j.wakeAfter(holdFor(denies && slices.Contains(added, scope{})))
	}
	h.awaited = append(h.awaited, added...)
}

func holdFor(deniesUnlisted bool) time.Duration {
	if deniesUnlisted {
		return longHold
	}
	return maxHold
}

// releasePolicies delivers the changes unless they have to wait. A failed list is not worth waiting for.
func (j *join) releasePolicies() {
	h := &j.hold
	lacking := slices.ContainsFunc(h.awaited, func(s scope) bool { return j.demand.scopes[s] && !j.listed(s) })
	if lacking && time.Now().Before(h.until) && j.failure(false).Err == nil {
		return
	}
	h.awaited = nil
	h.clusterPolicies.queue.deliver(j.sink.ClusterPolicies)
	h.policies.queue.deliver(j.sink.Policies)
}

// holdPod is called for a new local pod. It ends a hold of policies, because the pod must not start before them.
func (j *join) holdPod(e *entry) {
	j.hold.awaited = nil
	if j.awaitsPeers(e) {
		needsAll := j.coverage == covered && j.demandOf(e).scopes[scope{}]
		j.held[entryKey(e)] = j.wakeAfter(holdFor(needsAll))
	}
}

// awaitsPeers reports whether a local pod has not started, and would be denied connections for lack of a list. To hold
// it back delays its ADD, but not its isolation: an enforcer isolates an attached pod that it has not received.
func (j *join) awaitsPeers(e *entry) bool {
	return j.started && len(e.Addresses) == 0 && j.failure(false).Err == nil && j.lacks(j.demandOf(e))
}

// releasePods delivers the held pods that need not wait any longer.
func (j *join) releasePods() {
	var due []key
	for k, deadline := range j.held {
		if e := j.own.pods[k]; e == nil || !time.Now().Before(deadline) || !j.awaitsPeers(e) {
			delete(j.held, k)
			due = append(due, k)
		}
	}
	j.pass(due)
}
