package policy

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// A sourceRule is a rule of a cluster policy as it is enforced.
type sourceRule struct {
	policy *ClusterPolicy
	index  int // in the rules of the direction
	action Action
	closed bool // it fails closed, because of an error, an uncertain match or the budget

	ofUnknownPods bool // it fails closed for the IPs in the Pod CIDRs that have no known owner
}

// unknownPodsRole names the peer set of the IPs in the Pod CIDRs that have no known owner.
const unknownPodsRole = "unknown_pods"

// failClosed turns the rule into a Deny, for connections whose match is uncertain. Do not call it for Accept.
func (c sourceRule) failClosed() sourceRule {
	c.action, c.closed = Deny, true
	return c
}

// A tierRule is the part of a source rule for one peer set and one port. The first one that matches ends its tier.
type tierRule struct {
	sourceRule
	match allowRule // the connections that it matches, whatever its action
	named string    // a named ingress port; only in drafts, because its number depends on the pod
}

// describe names the source rule, and says what it does.
func (s tierRule) describe(d direction) string {
	name := fmt.Sprintf("%s %s %v[%d]", s.policy.tier(), printable(s.policy.Name, 48), d, s.index)
	if rule := s.policy.rules(d)[s.index].Name; rule != "" {
		name += " " + printable(rule, 24)
	}

	if s.closed {
		return name + ": fails closed" + s.match.ports()
	}
	return name + ": " + strings.ToLower(string(s.action)) + s.match.ports()
}

// newClusterDraft compiles the rules of a cluster policy.
func (x *index) newClusterDraft(p *ClusterPolicy) *draft {
	d := &draft{policy: &Policy{Name: p.Name}, cluster: p, sets: peerSets{}, ranges: x.rangesForDraft}
	for at := range directions {
		for i, rule := range p.rules(at) {
			switch c := (sourceRule{policy: p, index: i, action: rule.Action}); {
			case rule.validate() == nil:
				d.addClusterRule(at, c, rule)
			case rule.Action != Accept:
				d.tierRules[at] = append(d.tierRules[at], tierRule{sourceRule: c.failClosed()})
			}
		}
	}
	return d
}

// addClusterRule compiles a valid rule.
func (d *draft) addClusterRule(at direction, c sourceRule, r ClusterRule) {
	peers, nodes := splitPeers(r.Peers)
	q := newQuery("", peers)

	// Numbered ports come first, because a name that cannot be resolved matches all ports.
	ports := slices.SortedStableFunc(slices.Values(r.Ports), func(a, b Port) int { return cmp.Compare(a.Name, b.Name) })
	if len(ports) == 0 {
		ports = []Port{{}}
	}

	// add appends a tier rule for each set and port. Named egress ports need other sets, and are handled last.
	add := func(c sourceRule, sets ...string) {
		for _, set := range sets {
			for _, p := range ports {
				if p.Name == "" || at == ingress {
					matched := allowRule{set, p.Protocol, p.Number, max(p.Number, p.End)}
					d.tierRules[at] = append(d.tierRules[at], tierRule{sourceRule: c, match: matched, named: p.Name})
				}
			}
		}
	}

	if len(q.spans) > 0 {
		add(c, d.addSet("blocks", query{spans: q.spans}.String(), &peerSet{spans: q.spans}))
	}
	if len(nodes) > 0 {
		add(c, d.addQuery("nodes", query{nodes: nodes}))
	}
	if len(q.peers) == 0 {
		return
	}

	var names []string // the named egress ports
	podsIn := func(s scope) query { return query{peers: q.peers, scope: s, names: names} }
	unknown := c.failClosed()
	unknown.ofUnknownPods = true
	unknownPods := func() []string { return d.rangeSets(unknownPodsRole, d.ranges().possible, knownAddresses) }

	hasLabels := slices.ContainsFunc(q.peers, func(p Peer) bool { return !p.selectsAllPods() })
	switch {
	case at == egress && !slices.ContainsFunc(ports, func(p Port) bool { return p.Name == "" }):
		// All ports are named.
	case c.action == Accept:
		add(c, d.podSets(podsIn(sure))...)
	case !hasLabels || d.hasAllPods(q):
		add(c, d.podSets(podsIn(sure))...)
		add(unknown, d.rangeSets("doubtful_pods", d.ranges().doubtful, knownAddresses)...)
	case c.action == Deny:
		add(c, d.addQuery("pods", podsIn(possible)))
		add(unknown, unknownPods()...)
	default: // Pass, which must deny the pods whose match is uncertain
		add(c, d.addQuery("pods", podsIn(sure)))
		add(c.failClosed(), d.addQuery("pods", podsIn(doubtful)))
		add(unknown, unknownPods()...)
	}

	if at == ingress {
		return
	}
	names = d.addNamedRules(c, query{peers: q.peers, scope: sure}, ports)
	if len(names) > 0 && c.action != Accept {
		ports = []Port{{}} // the port numbers of these pods are unknown, so deny all ports
		add(c.failClosed(), d.addQuery("pods", podsIn(unresolved)))
		add(unknown, unknownPods()...)
	}
}

// addNamedRules compiles the named ports of an egress rule, and returns their names.
func (d *draft) addNamedRules(c sourceRule, pods query, ports []Port) (names []string) {
	selectors := pods.tail()
	for _, p := range ports {
		if p.Name == "" {
			continue
		}

		names = append(names, p.Name)
		for _, protocol := range protocolsOf(p.Protocol) {
			named := pods
			named.port = Port{Protocol: protocol, Name: p.Name}
			set := d.addSet("ports", named.head()+selectors, &peerSet{query: &named})
			matched := allowRule{set: set, protocol: protocol}
			d.tierRules[egress] = append(d.tierRules[egress], tierRule{sourceRule: c, match: matched})
		}
	}
	return names
}

// protocolsOf expands 0 to all protocols that have ports.
func protocolsOf(p Protocol) []Protocol {
	if p == 0 {
		return []Protocol{TCP, UDP, SCTP}
	}
	return []Protocol{p}
}

// splitPeers converts pod and network peers to the [Peer] type, and returns the node selectors separately.
func splitPeers(all []ClusterPeer) (peers []Peer, nodes []Selector) {
	for _, p := range all {
		if p.Namespaces != nil {
			peers = append(peers, Peer{Namespaces: p.Namespaces, Pods: p.Pods})
		}
		if p.Nodes != nil {
			nodes = append(nodes, *p.Nodes)
		}
		for _, prefix := range p.Networks {
			peers = append(peers, Peer{Block: &Block{Prefix: prefix}})
		}
	}
	return peers, nodes
}

// tierRulesFor returns the tier rules of an admitted cluster policy for a pod, which is nil if its labels are unknown.
func (d *draft) tierRulesFor(at direction, pod *Pod, sure bool) (tierRules []tierRule) {
	for _, s := range d.tierRules[at] {
		if s.ofUnknownPods && pod.skipsUnknownPeers() && d.sets[s.match.set].role == unknownPodsRole {
			continue
		}

		portKnown := s.named == "" || pod.resolvesPort(s.named)
		uncertain := !sure || !portKnown
		if s.action == Accept && uncertain {
			continue
		}

		if uncertain {
			s.sourceRule = s.failClosed()
		}
		if !portKnown {
			s.match.protocol = 0 // all protocols and ports
		}
		if s.named == "" || !portKnown {
			tierRules = append(tierRules, tierRule{sourceRule: s.sourceRule, match: s.match})
			continue
		}

		for _, protocol := range protocolsOf(s.match.protocol) {
			for _, number := range pod.portNumbers(Port{Protocol: protocol, Name: s.named}) {
				matched := allowRule{s.match.set, protocol, number, number}
				tierRules = append(tierRules, tierRule{sourceRule: s.sourceRule, match: matched})
			}
		}
	}
	return tierRules
}

func (p *Pod) skipsUnknownPeers() bool { return p != nil && p.SkipUnknownPeers }

// refusedRules returns the tier rules of a cluster policy that exceeds the budget. None of its rules can be enforced,
// so its first Deny or Pass denies everything.
func (d *draft) refusedRules(at direction) []tierRule {
	i := slices.IndexFunc(d.cluster.rules(at), func(r ClusterRule) bool { return r.Action != Accept })
	if i < 0 {
		return nil
	}
	return []tierRule{{sourceRule: sourceRule{policy: d.cluster, index: i}.failClosed()}}
}

// clusterRule returns the first rule of a tier that matches a local pod's connection, and whether there is one. Call it
// after compile. Unlike [Rules], it also covers pods that no policy can deny anything.
func (x *index) clusterRule(
	d direction, tier Tier, protocol Protocol, from netip.Addr, to netip.AddrPort,
) (sourceRule, bool) {
	pod, peer := d.sides(from, to.Addr())
	list := x.tiered[d][pod].admin
	if tier == Baseline {
		list = x.tiered[d][pod].baseline
	}
	if list == nil {
		return sourceRule{}, false
	}

	for _, s := range list.tierRules() {
		// A draft's peer sets have no members, so run the query for this one peer.
		g := x.clusterDrafts[s.policy].sets[s.match.set]
		if g != nil && g.query != nil {
			g = &peerSet{query: g.query, members: x.appendMembers(nil, g.query, peer)}
		}
		if g != nil && g.without != "" && x.isHole(g.without, peer) {
			continue
		}

		if s.match.hasPort(protocol, to.Port()) && (g == nil || g.has(peer, to.Port())) {
			if g != nil && g.query != nil && g.query.scope == possible {
				namespace, owner := x.owner(peer)
				s.closed = s.closed || x.search(g.query, namespace).matchPeer(owner) == maybeMatch
			}
			return s.sourceRule, true
		}
	}

	return sourceRule{}, false
}
