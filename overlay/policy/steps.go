package policy

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/cnikit/cnikit/internal/kernel/nft"
)

// A clause is a rule of a cluster policy as it is enforced.
type clause struct {
	policy *ClusterPolicy
	index  int // in the rules of the direction
	action Action
	closed bool // it denies because of a fault, a doubt or the budget
}

// failing returns the clause for the connections that it matches only perhaps. Do not call it for Accept.
func (c clause) failing() clause { return clause{c.policy, c.index, Deny, true} }

// A step is the part of a clause for one group and one port. The first step that matches ends its tier.
type step struct {
	clause
	with  grant  // the connections
	named string // in a draft for ingress: the name of the port, whose numbers depend on the pod
}

// describe names the rule of the step, and says what it does.
func (s step) describe(d direction) string {
	name := fmt.Sprintf("%s %s %v[%d]", s.policy.tier(), printable(s.policy.Name, 48), d, s.index)
	if rule := s.policy.rules(d)[s.index].Name; rule != "" {
		name += " " + printable(rule, 24)
	}
	if s.closed {
		return name + ": fails closed" + s.with.ports()
	}
	return name + ": " + strings.ToLower(string(s.action)) + s.with.ports()
}

// newClusterDraft compiles the rules of a cluster policy.
func newClusterDraft(p *ClusterPolicy) *draft {
	d := &draft{policy: &Policy{Name: p.Name}, cluster: p, groups: map[string]*group{}}
	for at := range directions {
		for i, r := range p.rules(at) {
			switch c := (clause{policy: p, index: i, action: r.Action}); {
			case r.validate() == nil:
				d.addClause(at, c, r)
			case r.Action != Accept:
				d.steps[at] = append(d.steps[at], step{clause: c.failing()})
			}
		}
	}
	return d
}

// addClause compiles a valid rule.
func (d *draft) addClause(at direction, c clause, r ClusterRule) {
	pods, nodes, spans := queriesOf(r.Peers)
	var names []string
	// Numbers come first, because a name that is not known matches all ports.
	ports := slices.SortedStableFunc(slices.Values(r.Ports), func(a, b Port) int { return cmp.Compare(a.Name, b.Name) })
	if len(ports) == 0 {
		ports = []Port{{}}
	}
	add := func(c clause, group string) {
		for _, p := range ports {
			if p.Name == "" || at == ingress {
				d.steps[at] = append(d.steps[at], step{c, grant{group, p.Protocol, p.Number, max(p.Number, p.End)}, p.Name})
			}
		}
	}
	if len(spans) > 0 {
		add(c, d.addGroup("blocks", query{spans: spans}.String(), &group{spans: spans}))
	}
	if len(nodes.nodes) > 0 {
		add(c, d.addGroup("nodes", nodes.String(), &group{query: &nodes}))
	}
	if len(pods.peers) == 0 {
		return
	}
	podsIn := func(s scope) string {
		q := pods
		q.scope, q.names = s, names
		return d.addGroup("pods", q.String(), &group{query: &q})
	}
	hasLabels := slices.ContainsFunc(pods.peers, func(p Peer) bool { return len(p.Pods)+len(*p.Namespaces) > 0 })
	switch {
	case at == egress && !slices.ContainsFunc(ports, func(p Port) bool { return p.Name == "" }):
	case hasLabels && c.action == Deny:
		add(c, podsIn(possible))
	case hasLabels && c.action == Pass:
		add(c, podsIn(sure))
		add(c.failing(), podsIn(doubtful))
	default:
		add(c, podsIn(sure))
	}
	if at == ingress {
		return
	}
	names = d.addNamedSteps(c, pods, ports)
	if len(names) > 0 && c.action != Accept {
		d.steps[at] = append(d.steps[at], step{clause: c.failing(), with: grant{group: podsIn(unresolved)}})
	}
}

// addNamedSteps compiles the named ports of a rule for egress, and returns the names.
func (d *draft) addNamedSteps(c clause, pods query, ports []Port) (names []string) {
	for _, p := range ports {
		if p.Name == "" {
			continue
		}
		names = append(names, p.Name)
		for _, protocol := range protocolsOf(p.Protocol) {
			q := pods
			q.port = Port{Protocol: protocol, Name: p.Name}
			name := d.addGroup("ports", q.String(), &group{query: &q})
			d.steps[egress] = append(d.steps[egress], step{clause: c, with: grant{group: name, protocol: protocol}})
		}
	}
	return names
}

func protocolsOf(p Protocol) []Protocol {
	if p == 0 {
		return []Protocol{TCP, UDP, SCTP}
	}
	return []Protocol{p}
}

func queriesOf(peers []ClusterPeer) (pods, nodes query, spans []nft.Range) {
	pods.scope = sure
	for _, p := range peers {
		switch {
		case p.Namespaces != nil:
			pods.peers = append(pods.peers, Peer{Namespaces: p.Namespaces, Pods: p.Pods})
		case p.Nodes != nil:
			nodes.nodes = append(nodes.nodes, *p.Nodes)
		}
		for _, prefix := range p.Networks {
			spans = append(spans, nft.RangeOf(prefix))
		}
	}
	return pods, nodes, nft.Merge(spans)
}

// stepsFor returns the steps of an admitted cluster policy for a pod, which is nil if its labels are unknown.
func (d *draft) stepsFor(at direction, pod *Pod, sure bool) (steps []step) {
	for _, s := range d.steps[at] {
		known := s.named == "" || pod.resolves(s.named)
		if s.action == Accept && (!sure || !known) {
			continue
		}
		if !sure || !known {
			s.clause = s.failing()
		}
		if !known {
			s.with.protocol = 0
		}
		if s.named == "" || !known {
			steps = append(steps, step{clause: s.clause, with: s.with})
			continue
		}
		for _, protocol := range protocolsOf(s.with.protocol) {
			for _, number := range pod.numbers(Port{Protocol: protocol, Name: s.named}) {
				steps = append(steps, step{clause: s.clause, with: grant{s.with.group, protocol, number, number}})
			}
		}
	}
	return steps
}

// refusedSteps returns the steps of a cluster policy that exceeds the budget: none of its rules can be enforced.
func (d *draft) refusedSteps(at direction) []step {
	i := slices.IndexFunc(d.cluster.rules(at), func(r ClusterRule) bool { return r.Action != Accept })
	if i < 0 {
		return nil
	}
	return []step{{clause: clause{policy: d.cluster, index: i}.failing()}}
}

// clusterRule returns the first rule of a tier that matches a connection of a local pod. Call it after compile.
// Unlike the rules, it also knows the pods that no policy denies anything.
func (x *index) clusterRule(
	d direction, tier Tier, protocol Protocol, from netip.Addr, to netip.AddrPort,
) (clause, bool) {
	pod, peer := d.sides(from, to.Addr())
	list := x.tiered[d][pod].admin
	if tier == Baseline {
		list = x.tiered[d][pod].baseline
	}
	if list == nil {
		return clause{}, false
	}
	for _, s := range list.steps() {
		g := x.clusterDrafts[s.policy].groups[s.with.group]
		if g != nil && g.query != nil {
			g = &group{query: g.query, members: x.appendMembers(nil, g.query, peer)}
		}
		if s.with.hasPort(protocol, to.Port()) && (g == nil || g.has(peer, to.Port())) {
			if g != nil && g.query != nil && g.query.scope == possible {
				namespace, owner := x.owner(peer)
				s.closed = s.closed || x.search(g.query, namespace).matchPeer(owner) == perhaps
			}
			return s.clause, true
		}
	}
	return clause{}, false
}
