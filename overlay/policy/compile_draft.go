package policy

import (
	"fmt"
	"slices"
)

// A draft is a policy translated into allow rules and peer sets, before admission. Its size is linear in the size of
// the policy, because the peer sets have no members yet.
type draft struct {
	policy     *Policy
	allowRules [directions][]allowRule
	named      []namedAllowRule // ingress rules with a named port, whose number depends on the pod
	sets       peerSets
	ranges     func() *podRanges // only while the draft is built

	// A cluster policy has tier rules instead of allow rules. The policy field then holds only its name.
	cluster   *ClusterPolicy
	tierRules [directions][]tierRule

	ruleCount int // in all chains of the node
	admitted  bool
}

// A namedAllowRule is an ingress rule with a named port. It becomes allow rules once the pod is known.
type namedAllowRule struct {
	set  string
	port Port
}

// draftFor returns the draft of a policy in this compilation. It reuses the one of the last compilation, if any.
func draftFor[P any](p *P, current, last map[*P]*draft, build func(*P) *draft) *draft {
	if current[p] == nil {
		current[p] = last[p]
		if last[p] == nil {
			current[p] = build(p)
		}
		current[p].ruleCount = 0
	}
	return current[p]
}

func (x *index) newDraft(p *Policy) *draft {
	d := &draft{policy: p, sets: peerSets{}, ranges: x.rangesForDraft}
	for at := range directions {
		if isolation := p.isolation(at); isolation != nil {
			for _, rule := range mergeRules(isolation.Allow) {
				d.add(at, rule)
			}
			d.allowRules[at] = sortAllowRules(d.allowRules[at])
		}
	}
	return d
}

// fewRules is the most rules with equal ports that are left unmerged, so that they can share their peer sets with
// other policies.
const fewRules = 4

// mergeRules returns the valid rules. A long list of rules with equal ports becomes one rule with all their peers.
func mergeRules(rules []Rule) (merged []Rule) {
	byPorts := map[string][]Rule{}
	for _, r := range rules {
		if r.validate() != nil {
			continue
		}

		ports := make([]string, len(r.Ports))
		for i, p := range r.Ports {
			ports[i] = fmt.Sprintf("%d %d %d %q", p.Protocol, p.Number, p.End, p.Name)
		}
		slices.Sort(ports)
		key := fmt.Sprint(slices.Compact(ports))
		byPorts[key] = append(byPorts[key], r)
	}

	for _, list := range byPorts {
		if len(list) <= fewRules {
			merged = append(merged, list...)
			continue
		}

		all := Rule{Ports: list[0].Ports}
		for _, r := range list {
			if len(r.Peers) == 0 { // all addresses
				all.Peers = nil
				break
			}
			all.Peers = append(all.Peers, r.Peers...)
		}
		merged = append(merged, all)
	}

	return merged
}

// add compiles a valid rule.
func (d *draft) add(at direction, rule Rule) {
	peers := newQuery(d.policy.Namespace, rule.Peers)
	ports := rule.Ports
	if len(ports) == 0 {
		ports = []Port{{}} // all protocols and ports
	}

	if at == egress {
		d.addNamed(peers, ports)
		ports = slices.DeleteFunc(slices.Clone(ports), func(p Port) bool { return p.Name != "" })
	}
	if len(ports) == 0 {
		return
	}

	for _, name := range d.setsOf(peers) {
		for _, p := range ports {
			if p.Name != "" {
				d.named = append(d.named, namedAllowRule{name, p})
			} else {
				d.allowRules[at] = append(d.allowRules[at], allowRule{name, p.Protocol, p.Number, max(p.Number, p.End)})
			}
		}
	}
}

// addNamed compiles the named ports of an egress rule. Each destination pod has its own number for a name, so the peer
// set holds pairs of IP and port.
func (d *draft) addNamed(peers query, ports []Port) {
	digest := nameFor("", peers.String())
	for _, p := range ports {
		if p.Name == "" {
			continue
		}

		named := peers
		named.port = p
		name := d.addSet("ports", fmt.Sprintf("%s %q %d", digest, p.Name, p.Protocol), &peerSet{query: &named})
		d.allowRules[egress] = append(d.allowRules[egress], allowRule{set: name, protocol: p.Protocol})
	}
}

// setsOf adds the peer sets of a query and returns their names; "" means all addresses. Pods and ranges get separate
// sets, because the kernel updates and searches a set of single addresses in constant time.
func (d *draft) setsOf(q query) (names []string) {
	if q.all {
		return []string{""}
	}

	if len(q.spans) > 0 {
		names = append(names, d.addSet("blocks", query{spans: q.spans}.String(), &peerSet{spans: q.spans}))
	}
	q.spans = nil
	if len(q.peers) > 0 {
		names = append(names, d.podSets(q)...)
	}
	return names
}

// addSet adds a peer set and returns its name. The name is a digest of the query, so policies with equal peers share
// the set.
func (d *draft) addSet(kind, query string, g *peerSet) string {
	name := nameFor(kind, query)
	d.sets[name] = g
	return name
}

func (d *draft) addQuery(kind string, q query) string {
	return d.addSet(kind, q.String(), &peerSet{query: &q})
}

// String returns the text from which a peer set's name is derived. Equal queries have the same text.
func (q query) String() string { return q.head() + q.tail() }

// head returns the start of the query's text, up to its port.
func (q query) head() string {
	return fmt.Sprintf("%v %q %v %q %d", q.all, q.namespace, q.spans, q.port.Name, q.port.Protocol)
}

// tail returns the rest of the query's text. It has the selectors, so it can be long.
func (q query) tail() string {
	var content []byte
	for _, p := range q.peers {
		content = fmt.Appendf(content, " pods %q", p.Pods)
		if p.Namespaces != nil {
			content = fmt.Appendf(content, " in %q", *p.Namespaces)
		}
	}
	if q.scope != ofKnownPods || len(q.nodes) > 0 {
		content = fmt.Appendf(content, " %d %q nodes %q", q.scope, q.names, q.nodes)
	}
	return string(content)
}

// allowRulesFor returns the allow rules of a pod that the policy selects.
func (d *draft) allowRulesFor(at direction, pod *Pod) []allowRule {
	allowRules := slices.Clip(d.allowRules[at])
	if at == egress {
		return allowRules
	}

	for _, n := range d.named {
		for _, number := range pod.portNumbers(n.port) {
			allowRules = append(allowRules, allowRule{n.set, n.port.Protocol, number, number})
		}
	}
	return allowRules
}

// countAllowRules returns a cheap upper bound for the number of rules that allowRulesFor returns, for a pod with at
// most perName ports of each name.
func (d *draft) countAllowRules(at direction, perName int) int {
	if at == egress {
		return len(d.allowRules[at])
	}
	return len(d.allowRules[at]) + perName*len(d.named)
}
