package kube

import (
	"maps"
	"slices"
	"time"

	"github.com/cnikit/cnikit/overlay/policy"
)

// Rules deny the peers that the source has not listed yet. So while a local pod's rules need a missing list,
//
//   - a running pod keeps its old rules: the changes that could affect it are held, in their order;
//   - a pod that has not started is withheld from the sink, which delays its CNI ADD.
//
// That lasts until the list is complete or forbidden, or maxHold has passed. After other failures a retry may succeed.

// maxHold is as long as a request may queue in a busy API server, and shorter than the time that an ADD waits.
const maxHold = 15 * time.Second

// A subject is the state of a local pod as the sink sees it.
type subject struct {
	labels      policy.Labels // the last ones that were released
	isNew       bool          // it has never had all its lists, so it has no traffic to keep
	deadline    time.Time     // for the lists that it lacks; zero if it lacks none
	waiting     bool          // as of the last review
	withheld    bool
	skipUnknown bool // see [policy.Pod].SkipUnknownPeers
}

// A hold has the undelivered changes of policies, namespaces and local pods' labels. It is guarded by join.mu.
type hold struct {
	changes []heldChange
	until   time.Time       // shared by all running pods, so that further changes do not prolong the wait
	gated   map[string]bool // the namespaces that have a placeholder
}

type heldChange struct {
	namespace string // of the pods whose rules it can change, or anyNamespace
	deliver   func()
	replaced  []policy.Policy // in force until the change is delivered
}

func (h *hold) add(namespace string, deliver func(), replaced ...policy.Policy) {
	h.changes = append(h.changes, heldChange{namespace, deliver, replaced})
}

// affects reports whether a held change may alter the rules of a namespace's pods.
func (h *hold) affects(namespace string) bool {
	return slices.ContainsFunc(h.changes, func(c heldChange) bool {
		return c.namespace == namespace || c.namespace == anyNamespace
	})
}

// reviewSubjects finds out which local pods lack a list.
func (j *join) reviewSubjects() {
	now := time.Now()
	if len(j.waitingNamespaces()) == 0 {
		j.hold.until = now.Add(maxHold)
	}
	partial, forbidden := !j.listed(scope{}), j.hasForbiddenList()

	var changed []key
	for k, s := range j.own.subjects {
		var d demand
		if j.started && j.missing {
			d = j.demandOf(j.own.pods[k])
		}

		// A Deny or Pass with labels denies unknown pods, so it needs all Pods. A new pod waits for that long list. A
		// running pod gets the rule as soon as the selected pods are listed, and spares the unknown ones until then.
		needsAll := partial && d.deniesUnknown
		lacks := j.lacks(d) || (s.isNew && needsAll)
		switch {
		case !lacks:
			s.isNew, s.deadline = false, time.Time{}
		case !s.deadline.IsZero():
		case s.isNew:
			s.deadline = j.wakeAfter(maxHold)
		default:
			s.deadline = j.wakeAt(j.hold.until)
		}
		s.waiting = now.Before(s.deadline) && !forbidden
		overdue := lacks && !s.waiting

		// The deletion of such a rule may be held, so a pod goes on skipping when its demand has changed.
		skip := (needsAll || s.skipUnknown) && partial && !s.isNew && !overdue
		if skip != s.skipUnknown {
			s.skipUnknown = skip
			changed = append(changed, k)
		}
	}

	j.deliverPods(changed)
}

// hasOverdueSubject reports whether a pod's deadline has passed since the last review.
func (j *join) hasOverdueSubject() bool {
	for _, s := range j.own.subjects {
		if s.waiting && time.Until(s.deadline) <= 0 {
			return true
		}
	}
	return false
}

// waitingNamespaces returns the namespaces in which a running pod waits for a list.
func (j *join) waitingNamespaces() map[string]bool {
	waiting := map[string]bool{}
	for k, s := range j.own.subjects {
		if !s.isNew && s.waiting {
			waiting[k.namespace] = true
		}
	}
	return waiting
}

// releaseChanges delivers the changes that cannot affect a waiting pod. None overtakes another one for the same pods,
// so no pod loses a policy before it has the next one.
func (j *join) releaseChanges() {
	waiting := j.waitingNamespaces()

	var held []heldChange
	holdsAll := false
	for _, c := range j.hold.changes {
		if c.namespace == anyNamespace && len(waiting) > 0 {
			holdsAll = true
		}

		if holdsAll || waiting[c.namespace] {
			held = append(held, c)
		} else {
			c.deliver()
		}
	}
	j.hold.changes = held
}

// releasePods delivers the changed local pods, and withholds those that must not start yet. That does not delay their
// isolation: an enforcer isolates an attached pod that it has not received.
func (j *join) releasePods() {
	gated := j.namespacesWithHeldPolicies()
	for k, s := range j.own.subjects {
		e := j.own.pods[k]
		starting := len(e.Addresses) == 0
		queued := starting && j.hold.affects(k.namespace) && j.demandOf(e).selectsPod
		if queued {
			gated[k.namespace] = true
		}

		withheld := queued || (starting && s.waiting)
		if withheld != s.withheld {
			s.withheld = withheld
			j.own.changed[k] = true
		}
	}

	j.deliverPods(slices.Collect(maps.Keys(j.own.changed)))
	clear(j.own.changed)
	j.gateNamespaces(gated)
}

// namespacesWithHeldPolicies returns the namespaces that have policies and held changes. It does not go by the local
// pods, because a pod's ADD can come before its Pod.
func (j *join) namespacesWithHeldPolicies() map[string]bool {
	found := map[string]bool{}
	if len(j.hold.changes) == 0 {
		return found
	}

	tiers := slices.Collect(maps.Values(j.cluster.policies))
	for name, n := range j.namespaces {
		selects := func(p policy.ClusterPolicy) bool { return p.MaySelect(n) }
		if j.hold.affects(name) && (j.policies[name] != nil || slices.ContainsFunc(tiers, selects)) {
			found[name] = true
		}
	}
	return found
}

// gateNamespaces gives exactly these namespaces a placeholder.
func (j *join) gateNamespaces(gated map[string]bool) {
	if added := placeholders(gated, j.hold.gated); len(added) > 0 {
		j.sink.Policies.Set(added...)
	}
	if removed := placeholders(j.hold.gated, gated); len(removed) > 0 {
		j.sink.Policies.Delete(removed...)
	}
	j.hold.gated = gated
}

func placeholders(namespaces, except map[string]bool) (policies []policy.Policy) {
	for namespace := range namespaces {
		if !except[namespace] {
			policies = append(policies, placeholder(namespace))
		}
	}
	return policies
}

// placeholder returns a policy that selects no labels. A withheld pod waits only in a namespace that has a policy, so
// without this one it would start unprotected while the first policy for it is held.
func placeholder(namespace string) policy.Policy {
	return policy.Policy{
		Namespace: namespace, Name: "(waiting for peers)",
		Pods:    policy.Selector{{Key: "none", Operator: policy.Exists}, {Key: "none", Operator: policy.DoesNotExist}},
		Ingress: &policy.Isolation{}, Egress: &policy.Isolation{},
	}
}
