package history

import (
	"cmp"
	"net/netip"
	"slices"
)

// This file is the model. It follows the specifications of the two APIs, and uses no code of this module.

type direction string

const ingress, egress direction = "ingress", "egress"

const (
	admin, baseline         = "Admin", "Baseline"
	accept, deny, pass      = "Accept", "Deny", "Pass"
	sameNamespace, anywhere = "same namespace", "anywhere"
)

// A policy is a NetworkPolicy, or with a Tier a ClusterNetworkPolicy. An empty Team or App selects all.
type policy struct {
	Namespace string               `json:"namespace,omitempty"`
	Name      string               `json:"name"`
	Tier      string               `json:"tier,omitempty"`
	Priority  int                  `json:"priority,omitempty"`
	Team      string               `json:"team,omitempty"`
	App       string               `json:"app,omitempty"`
	Rules     map[direction][]rule `json:"rules,omitempty"`
}

type rule struct {
	Action string `json:"action,omitempty"` // only in a cluster policy
	Peer   peer   `json:"peer,omitzero"`
	Port   int    `json:"port,omitempty"` // for TCP and UDP; 0 means all traffic
}

// A peer selects pods or a range of IPs. The zero value selects everything.
type peer struct {
	Pods   string `json:"pods,omitempty"` // sameNamespace or anywhere
	Team   string `json:"team,omitempty"`
	App    string `json:"app,omitempty"`
	CIDR   string `json:"cidr,omitempty"`
	Except string `json:"except,omitempty"`
}

// An identity is what policies know about one end of a connection. Only pods have a namespace.
type identity struct {
	namespace string
	team      string // the label of the namespace
	app       string // the label of the pod
	ip        netip.Addr
}

func (id identity) has(team, app string) bool {
	return id.namespace != "" && cmp.Or(team, id.team) == id.team && cmp.Or(app, id.app) == id.app
}

func (id identity) in(cidr string) bool {
	return cidr != "" && netip.MustParsePrefix(cidr).Contains(id.ip)
}

// A question asks whether the policies of a pod allow a connection from or to another end.
type question struct {
	way        direction
	pod, other identity
	port       int
}

func (r rule) matches(q question) bool {
	switch p := r.Peer; {
	case r.Port != 0 && r.Port != q.port:
		return false
	case p.CIDR != "":
		return q.other.in(p.CIDR) && !q.other.in(p.Except)
	case p.Pods == sameNamespace:
		return q.other.namespace == q.pod.namespace && q.other.has(p.Team, p.App)
	case p.Pods == anywhere:
		return q.other.has(p.Team, p.App)
	default:
		return true
	}
}

func (p policy) selects(pod identity) bool {
	if p.Tier != "" {
		return pod.namespace != openNamespace && pod.has(p.Team, p.App)
	}
	return pod.namespace == p.Namespace && pod.has("", p.App)
}

// policies is a list in the order of evaluation. It is never modified.
type policies []policy

// with returns the list after a policy has been applied. A policy without rules is deleted instead.
func (all policies) with(p policy) policies {
	next := slices.DeleteFunc(slices.Clone(all), func(old policy) bool {
		return old.Namespace == p.Namespace && old.Name == p.Name
	})
	if len(p.Rules) > 0 {
		next = append(next, p)
	}

	slices.SortFunc(next, func(a, b policy) int { return cmp.Or(a.Priority-b.Priority, cmp.Compare(a.Name, b.Name)) })
	return next
}

// action returns the action of the first rule in a tier that matches, or else pass.
func (all policies) action(tier string, q question) string {
	for _, p := range all {
		for _, r := range p.Rules[q.way] {
			if p.Tier == tier && p.selects(q.pod) && r.matches(q) {
				return r.Action
			}
		}
	}
	return pass
}

func allows(cluster, namespaced policies, q question) bool {
	if action := cluster.action(admin, q); action != pass {
		return action == accept
	}

	isolated := false
	for _, p := range namespaced {
		rules, isolates := p.Rules[q.way]
		if !isolates || !p.selects(q.pod) {
			continue
		}
		if slices.ContainsFunc(rules, func(r rule) bool { return r.matches(q) }) {
			return true
		}
		isolated = true
	}

	return !isolated && cluster.action(baseline, q) != deny
}

// A past has the values that something has had since the nodes last healed. The last one is the current value.
type past[T any] []T

func (p past[T]) now() T { return p[len(p)-1] }

// forget keeps only the current value.
func (p *past[T]) forget() { *p = past[T]{p.now()} }

// A model is the state of the cluster, with every earlier state that a node may still have. Nodes enforce only what
// they have received, and Kubernetes does not order events across resources, so a node may combine any of these states.
// See docs/run/network-policy.md, "When a policy takes effect".
type model struct {
	cluster, namespaced past[policies]
	teams               map[string]past[string] // by namespace
}

func newModel() *model {
	return &model{cluster: past[policies]{nil}, namespaced: past[policies]{nil}, teams: map[string]past[string]{}}
}

func (m *model) apply(p policy) {
	list := &m.namespaced
	if p.Tier != "" {
		list = &m.cluster
	}
	*list = append(*list, list.now().with(p))
}

// applyToPast adds a NetworkPolicy to all earlier states too, because no node may start its pods without it.
func (m *model) applyToPast(p policy) {
	for i, all := range m.namespaced {
		m.namespaced[i] = all.with(p)
	}
}

// mayLackPolicies reports whether a node may believe that the cluster has no NetworkPolicy.
func (m *model) mayLackPolicies() bool {
	return slices.ContainsFunc(m.namespaced, func(all policies) bool { return len(all) == 0 })
}

func (m *model) forget() {
	m.cluster.forget()
	m.namespaced.forget()
	for namespace, team := range m.teams {
		m.teams[namespace] = past[string]{team.now()}
	}
}

// identities returns all that a node may take an IP for, if it attributes the IP to a pod with these labels.
func (m *model) identities(namespace string, apps past[string], ip netip.Addr) (all past[identity]) {
	for _, team := range m.teams[namespace] {
		for _, app := range apps {
			all = append(all, identity{namespace: namespace, team: team, app: app, ip: ip})
		}
	}
	return all
}

// allowsNow reports whether a connection must work once the nodes have caught up.
func (m *model) allowsNow(from, to identity, port int) bool {
	return allows(m.cluster.now(), m.namespaced.now(), question{egress, from, to, port}) &&
		allows(m.cluster.now(), m.namespaced.now(), question{ingress, to, from, port})
}

// mayAllow reports whether a node could let a packet pass, however far behind it is.
func (m *model) mayAllow(way direction, pods, others []identity, port int) bool {
	for _, cluster := range m.cluster {
		for _, namespaced := range m.namespaced {
			for _, pod := range pods {
				allowed := func(other identity) bool { return allows(cluster, namespaced, question{way, pod, other, port}) }
				if slices.ContainsFunc(others, allowed) {
					return true
				}
			}
		}
	}
	return false
}
