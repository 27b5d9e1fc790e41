package kube

import (
	"maps"
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/overlay/policy"
)

// These limit how long a policy or a new local pod waits for its peers to be listed.
const (
	maxHold  = 2 * time.Second
	longHold = kubewatch.Late // where a Deny would hit every pod that is not listed
)

// A hold delays changes to policies, namespaces and local pods' labels until the Pods that they need are listed,
// because the new rules would deny these pods in the meantime. The old rules stay in force. Later changes queue behind
// them, so that no pod loses a policy before it has the next one. It is guarded by join.mu.
type hold struct {
	policies        deferred[policy.Policy]
	clusterPolicies deferred[policy.ClusterPolicy]
	namespaces      deferred[policy.Namespace]
	oldLabels       map[key]policy.Labels // the labels that the sink still has for relabeled local pods

	awaited []scope
	until   time.Time
}

// hasLabels reports whether a change to a local pod's labels or to a namespace is held.
func (h *hold) hasLabels() bool { return len(h.oldLabels) > 0 || !h.namespaces.queue.isEmpty() }

// deferred adapts a queue to [policy.Objects].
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

// holdChanges makes the undelivered changes wait for the lists that the rules in force did not need.
func (j *join) holdChanges(earlier demand) {
	h := &j.hold
	relabeled := h.hasLabels()
	denies := !h.clusterPolicies.queue.isEmpty() && j.coverage == covered // a Deny hits unknown pods only in Pod CIDRs
	if !j.started {
		return
	}
	if !relabeled && !denies && h.policies.queue.isEmpty() {
		return
	}

	var added []scope
	for s := range j.demand.scopes {
		inForce := earlier.scopes[s] && len(j.held) == 0 // a held pod adds to the demand before its rules are in force
		if !s.nodes && !inForce && !j.listed(s) {
			added = append(added, s)
		}
	}

	if len(added) > 0 && len(h.awaited) == 0 { // further changes do not prolong the wait
		denies = denies || (relabeled && j.demand.deniesUnlisted)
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

// releaseChanges delivers the changes unless they have to wait. A failed list is not worth waiting for.
func (j *join) releaseChanges() {
	h := &j.hold
	lacking := slices.ContainsFunc(h.awaited, func(s scope) bool { return j.demand.scopes[s] && !j.listed(s) })
	if lacking && time.Now().Before(h.until) && j.failure(podWatches).Err == nil {
		return
	}
	h.awaited = nil

	// The sink may write rules after any call, so add policies before the labels change, and delete policies afterwards.
	clusterPolicies, policies := h.clusterPolicies.queue.take(), h.policies.queue.take()
	clusterPolicies.set(j.sink.ClusterPolicies)
	policies.set(j.sink.Policies)

	h.namespaces.queue.deliver(j.sink.Namespaces)
	relabeled := slices.Collect(maps.Keys(h.oldLabels))
	clear(h.oldLabels)
	j.deliverPods(relabeled)

	clusterPolicies.delete(j.sink.ClusterPolicies)
	policies.delete(j.sink.Policies)
}

// endHold delivers the changes at once.
func (j *join) endHold() {
	j.hold.awaited = nil
	j.releaseChanges()
}

// endHoldForPod ends a hold of policies or namespaces, because a new pod must not start before them.
func (j *join) endHoldForPod() {
	h := &j.hold
	if !h.policies.queue.isEmpty() || !h.clusterPolicies.queue.isEmpty() || !h.namespaces.queue.isEmpty() {
		j.endHold()
	}
}

// holdLabels keeps the old labels of a running local pod that was relabeled, until the hold ends.
func (j *join) holdLabels(old *entry) {
	k := entryKey(old)
	_, isNew := j.held[k]
	_, isHeld := j.hold.oldLabels[k]
	if !isNew && !isHeld {
		j.hold.oldLabels[k] = old.Labels
	}
}

// holdPod holds back a local pod if its peers are not listed yet. The pod is new, or was relabeled before it started.
func (j *join) holdPod(e *entry) {
	delete(j.hold.oldLabels, entryKey(e))
	j.endHoldForPod()

	if j.awaitsPeers(e) {
		needsAll := j.coverage == covered && j.demandOf(e).scopes[scope{}]
		j.held[entryKey(e)] = j.wakeAfter(holdFor(needsAll))
	}
}

// awaitsPeers reports whether a local pod has not started, and would be denied connections because a list is missing.
// Holding it back delays its CNI ADD, but not its isolation: an enforcer isolates an attached pod that it has not
// received.
func (j *join) awaitsPeers(e *entry) bool {
	return j.started && len(e.Addresses) == 0 && j.failure(podWatches).Err == nil && j.lacks(j.demandOf(e))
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

	if slices.ContainsFunc(due, func(k key) bool { return j.own.pods[k] != nil }) {
		j.endHoldForPod()
	}
	j.deliverPods(due)
}
