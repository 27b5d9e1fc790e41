package kube

import (
	"maps"
	"slices"

	"github.com/cnikit/cnikit/overlay/policy"
)

func (j *join) deliverNamespaces(q *queue[policy.Namespace]) {
	j.change(func() {
		q.deliver(namespaceSink{j})
		j.surveyed = newSurveyResults()
		j.demandStale = true
	})
}

// namespaceSink passes namespaces to the sink, and records them. Its methods need join.mu.
type namespaceSink struct{ *join }

func (s namespaceSink) Replace(all []policy.Namespace) {
	s.hold.add(anyNamespace, func() { s.sink.Namespaces.Replace(all) })
	s.namespaces = make(map[string]policy.Namespace, len(all))
	for _, n := range all {
		s.namespaces[n.Name] = n
	}
}

// Set holds a change for all pods only if it can alter their rules, because all later changes queue behind it. A new
// namespace cannot: its pods are new too, and peers that come and go are never held.
func (s namespaceSink) Set(namespaces ...policy.Namespace) {
	var shared []policy.Namespace
	for _, n := range namespaces {
		switch old, known := s.namespaces[n.Name]; {
		case old == n:
		case known && s.affectsOthers(old, n):
			shared = append(shared, n)
		default:
			s.hold.add(n.Name, func() { s.sink.Namespaces.Set(n) })
		}
		s.namespaces[n.Name] = n
	}

	if len(shared) > 0 {
		s.hold.add(anyNamespace, func() { s.sink.Namespaces.Set(shared...) })
	}
}

// Delete affects no other namespace, because Kubernetes deletes the pods first.
func (s namespaceSink) Delete(namespaces ...policy.Namespace) {
	for _, n := range namespaces {
		s.hold.add(n.Name, func() { s.sink.Namespaces.Delete(n) })
		delete(s.namespaces, n.Name)
	}
}

// affectsOthers reports whether a namespace's new labels may matter to the policies of other namespaces.
func (s namespaceSink) affectsOthers(old, n policy.Namespace) bool {
	if s.waitingNamespaces()[n.Name] { // a later policy that selects these labels must not overtake them
		return true
	}
	return slices.ContainsFunc(s.selectors(), func(selector *policy.Selector) bool {
		return selector != nil && selector.Matches(old.Labels) != selector.Matches(n.Labels)
	})
}

// selectors returns the namespace selectors of all policies, including those that the sink keeps during a hold. Some
// are nil.
func (s namespaceSink) selectors() (all []*policy.Selector) {
	var policies []policy.Policy
	for _, byName := range s.policies {
		policies = slices.AppendSeq(policies, maps.Values(byName))
	}
	for _, c := range s.hold.changes {
		policies = append(policies, c.replaced...)
	}

	for _, p := range policies {
		for _, r := range slices.Concat(allowRules(p.Ingress), allowRules(p.Egress)) {
			for _, peer := range r.Peers {
				all = append(all, peer.Namespaces)
			}
		}
	}

	for _, p := range s.cluster.policies {
		all = append(all, &p.Namespaces)
		for _, r := range slices.Concat(p.Ingress, p.Egress) {
			for _, peer := range r.Peers {
				all = append(all, peer.Namespaces)
			}
		}
	}
	return all
}

func allowRules(i *policy.Isolation) []policy.Rule {
	if i == nil {
		return nil
	}
	return i.Allow
}
