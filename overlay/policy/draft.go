package policy

import (
	"fmt"
	"slices"
)

// A draft is a policy in the form of grants and groups, before it is admitted. Its size is linear in the size of the
// policy, because the groups do not have their pods yet.
type draft struct {
	policy *Policy
	grants [directions][]grant
	named  []namedGrant // for ingress; the numbers depend on the pod
	groups map[string]*group

	// A cluster policy has steps in place of grants, and its policy has only the name.
	cluster *ClusterPolicy
	steps   [directions][]step

	exceptions int // in all chains of the node
	admitted   bool
}

type namedGrant struct {
	group string
	port  Port
}

func newDraft(p *Policy) *draft {
	d := &draft{policy: p, groups: map[string]*group{}}
	for at := range directions {
		if isolation := p.isolation(at); isolation != nil {
			for _, rule := range mergeRules(isolation.Allow) {
				d.add(at, rule)
			}
			d.grants[at] = sortGrants(d.grants[at])
		}
	}
	return d
}

// fewRules is the number of rules with equal ports that stay apart, so that they share their groups with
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
		ports = []Port{{}}
	}
	if at == egress {
		d.addNamed(peers, ports)
		ports = slices.DeleteFunc(slices.Clone(ports), func(p Port) bool { return p.Name != "" })
	}
	if len(ports) == 0 {
		return
	}
	for _, name := range d.groupsOf(peers) {
		for _, p := range ports {
			if p.Name != "" {
				d.named = append(d.named, namedGrant{name, p})
			} else {
				d.grants[at] = append(d.grants[at], grant{name, p.Protocol, p.Number, max(p.Number, p.End)})
			}
		}
	}
}

// addNamed compiles the named ports of a rule for egress. Each destination has its own number.
func (d *draft) addNamed(peers query, ports []Port) {
	digest := nameFor("", peers.String())
	for _, p := range ports {
		if p.Name == "" {
			continue
		}
		named := peers
		named.port = p
		name := d.addGroup("ports", fmt.Sprintf("%s %q %d", digest, p.Name, p.Protocol), &group{query: &named})
		d.grants[egress] = append(d.grants[egress], grant{group: name, protocol: p.Protocol})
	}
}

// groupsOf separates pods from ranges: the kernel changes and searches a set of single addresses in constant time.
func (d *draft) groupsOf(q query) (names []string) {
	if q.all {
		return []string{""}
	}
	if len(q.spans) > 0 {
		names = append(names, d.addGroup("blocks", query{spans: q.spans}.String(), &group{spans: q.spans}))
	}
	q.spans = nil
	if len(q.peers) > 0 {
		names = append(names, d.addGroup("pods", q.String(), &group{query: &q}))
	}
	return names
}

// addGroup names a group by its query, so that policies with equal peers share it.
func (d *draft) addGroup(kind, query string, g *group) string {
	name := nameFor(kind, query)
	d.groups[name] = g
	return name
}

// String is equal for queries that are equal.
func (q query) String() string {
	content := fmt.Appendf(nil, "%v %q %v %q %d", q.all, q.namespace, q.spans, q.port.Name, q.port.Protocol)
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

// grantsFor returns the grants of a pod that the policy selects.
func (d *draft) grantsFor(at direction, pod *Pod) []grant {
	grants := slices.Clip(d.grants[at])
	if at == egress {
		return grants
	}
	for _, n := range d.named {
		for _, number := range pod.numbers(n.port) {
			grants = append(grants, grant{n.group, n.port.Protocol, number, number})
		}
	}
	return grants
}

// count returns an upper bound for the length of grantsFor, without its cost.
func (d *draft) count(at direction, pod *Pod) int {
	if at == egress || len(d.named) == 0 {
		return len(d.grants[at])
	}
	uses, most := map[string]int{}, 1
	for _, p := range pod.Ports {
		uses[p.Name]++
		most = max(most, uses[p.Name])
	}
	return len(d.grants[at]) + most*len(d.named)
}
