package kube

import (
	"slices"
	"time"

	"github.com/cnikit/cnikit/internal/kubewatch"
	"github.com/cnikit/cnikit/overlay/policy"
)

// These limit the wait for the lists of peers.
const (
	maxHold        = 2 * time.Second // of a new local pod or a NetworkPolicy
	maxClusterHold = kubewatch.Late  // of a cluster policy, which may need all Pods
)

// A hold keeps changes of policies from the sink until the Pods that they need are listed, because the new rules would
// deny these pods meanwhile. The old rules stay in force. Later changes wait too, so that a policy is not deleted
// before its successor. Its methods need join.mu.
type hold[T any] struct {
	queue   queue[T]
	awaited []scope
	until   time.Time
}

func (h *hold[T]) Replace(all []T) { h.queue.Replace(all, "") }

func (h *hold[T]) Set(policies ...T) {
	for _, p := range policies {
		h.queue.Set(p)
	}
}

func (h *hold[T]) Delete(policies ...T) {
	for _, p := range policies {
		h.queue.Delete(p)
	}
}

// await makes the undelivered changes wait for some scopes. Further calls do not prolong the limit.
func (h *hold[T]) await(j *join, scopes []scope, limit time.Duration) {
	if len(scopes) == 0 || h.queue.isEmpty() {
		return
	}
	if len(h.awaited) == 0 {
		h.until = time.Now().Add(limit)
		j.wakeAfter(limit)
	}
	h.awaited = append(h.awaited, scopes...)
}

// release delivers the changes unless they have to wait. A failed list is not worth waiting for.
func (h *hold[T]) release(j *join, sink policy.Objects[T]) {
	lacking := slices.ContainsFunc(h.awaited, func(s scope) bool { return j.demand.scopes[s] && !j.listed(s) })
	if lacking && time.Now().Before(h.until) && j.failure(false).Err == nil {
		return
	}
	h.awaited = nil
	h.queue.deliver(sink)
}

// holdPolicies is called when the demand has changed from an earlier one.
func (j *join) holdPolicies(earlier demand) {
	var added []scope
	for s := range j.demand.scopes {
		if j.started && !s.nodes && !earlier.scopes[s] {
			added = append(added, s)
		}
	}
	j.heldPolicies.await(j, added, maxHold)
	if j.coverage == covered { // otherwise a Deny does not match unknown pods
		j.cluster.held.await(j, added, maxClusterHold)
	}
}
