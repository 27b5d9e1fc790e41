package policy

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

func withTiers(c *Config) { c.ClusterPolicies = true }

// stepCluster changes a node or a cluster policy. The addresses of a node may also belong to a pod.
func (m *model) stepCluster(sink Sink) {
	if m.IntN(4) == 0 {
		addresses := pick(m, addressesOf(m.IntN(hosts)), addressesOf(outside), addressesOf(-1))
		n := Node{pick(m, "a", "b", "c"), m.someLabels(), addresses[:pick(m, 1, 2, 2)]}
		deliver(m, m.nodes, n.Name, n, sink.Nodes)
		return
	}
	p := ClusterPolicy{
		Name: pick(m, "a", "b", "c", "d", "e"), Tier: pick(m, Admin, Baseline), Priority: m.Int32N(3),
		Namespaces: m.wideSelector(), Pods: m.wideSelector(),
		Ingress: some(m, 3, m.clusterRule), Egress: some(m, 3, m.clusterRule),
	}
	switch m.IntN(40) {
	case 0:
		p.Unsupported = "a new kind of subject"
	case 1:
		p.Tier = "New"
	}
	deliver(m, m.clusterPolicies, p.Name, p, sink.ClusterPolicies)
}

func (m *model) wideSelector() Selector { return pick(m, nil, m.selector()) }

func (m *model) clusterRule() ClusterRule {
	r := ClusterRule{Name: pick(m, "", "a"), Action: pick(m, Accept, Deny, Pass), Ports: some(m, 2, m.port)}
	kinds := 4
	for i, p := range r.Ports {
		if p.Name != "" {
			r.Ports[i].Protocol, kinds = pick(m, 0, 0, p.Protocol), 2
		}
	}
	for range 1 + m.IntN(2) {
		s := m.wideSelector()
		r.Peers = append(r.Peers, pick(m, []ClusterPeer{
			{Namespaces: &s}, {Namespaces: &s, Pods: m.selector()},
			{Nodes: &s}, {Networks: append(some(m, 2, m.prefix), m.prefix())},
		}[:kinds]...))
	}
	if m.IntN(40) == 0 {
		r.Unsupported = "domainNames"
	}
	return r
}

// A naiveVerdict is the verdict of the naive evaluator for one direction.
type naiveVerdict struct {
	allowed  bool
	isolated bool // the policies of the namespace have decided

	admin, baseline *sourceRule // the first rule that matches, if the connection reaches the tier
}

// decide evaluates a direction for the pod of any node.
func (m *model) decide(c connection, d direction) (r naiveVerdict) {
	pod, peer := m.owner(c.from), c.to.Addr()
	if d == ingress {
		pod, peer = m.owner(c.to.Addr()), c.from
	}
	if pod.Name == "" {
		return naiveVerdict{allowed: true}
	}
	r.admin = m.firstRule(c, d, Admin, pod, peer)
	if r.admin != nil && r.admin.action != Pass {
		r.allowed = r.admin.action == Accept
		return r
	}
	r.allowed, r.isolated = m.passes(c, pod, peer, d)
	if !r.isolated {
		r.baseline = m.firstRule(c, d, Baseline, pod, peer)
		r.allowed = r.baseline == nil || r.baseline.action != Deny
	}
	return r
}

func (m *model) firstRule(c connection, d direction, tier Tier, pod Pod, peer netip.Addr) *sourceRule {
	for _, p := range slices.SortedFunc(maps.Values(m.clusterPolicies), func(a, b ClusterPolicy) int {
		return cmp.Or(cmp.Compare(a.Priority, b.Priority), cmp.Compare(a.Name, b.Name))
	}) {
		selects := m.matchPod(p.Namespaces, p.Pods, pod)
		if p.Unsupported != "" || p.Tier == "New" && selects == fullMatch {
			selects = maybeMatch
		}
		if selects == noMatch || (p.Tier == Baseline) != (tier == Baseline) {
			continue
		}
		for i, r := range [directions][]ClusterRule{ingress: p.Ingress, egress: p.Egress}[d] {
			switch min(selects, m.matchRule(r, c, d, peer)) {
			case fullMatch:
				return &sourceRule{policy: &p, index: i, action: r.Action}
			case maybeMatch:
				if r.Action != Accept {
					return &sourceRule{policy: &p, index: i, action: Deny, closed: true}
				}
			case noMatch:
			}
		}
	}
	return nil
}

func (m *model) matchPod(namespaces, pods Selector, pod Pod) match {
	n, known := m.namespaces[pod.Namespace]
	switch {
	case pod.Name == "" || !m.matches(pods, pod.Labels) || known && !m.matches(namespaces, n.Labels):
		return noMatch
	case !known && len(namespaces) > 0:
		return maybeMatch
	}
	return fullMatch
}

func (m *model) matchRule(r ClusterRule, c connection, d direction, peer netip.Addr) (found match) {
	if r.Unsupported != "" {
		return maybeMatch
	}
	for _, p := range r.Peers {
		if p.Namespaces != nil {
			found = max(found, m.matchPod(*p.Namespaces, p.Pods, m.owner(peer)), m.matchByCIDR(p, peer))
		}
		for _, n := range m.nodes {
			if p.Nodes != nil && m.matches(*p.Nodes, n.Labels) && m.isOfNode(n, peer) {
				found = fullMatch
			}
		}
		if slices.ContainsFunc(p.Networks, func(p netip.Prefix) bool { return p.Contains(peer) }) {
			found = fullMatch
		}
	}
	if len(r.Ports) == 0 || slices.ContainsFunc(r.Ports, func(p Port) bool {
		p.Protocol = cmp.Or(p.Protocol, c.protocol)
		return m.isPort(p, c) || p.Name != "" && d == egress && found == maybeMatch // on all ports of a doubtful peer
	}) {
		return found
	}
	if d == egress && m.isUnknownPod(peer) && slices.ContainsFunc(r.Ports, func(p Port) bool { return p.Name != "" }) {
		return maybeMatch
	}
	return noMatch
}

// portTreeResult returns the result of the port tree of a tier chain, or Deny if none of its expressions holds.
func (r *Rules) portTreeResult(s *tierChain, peer netip.Addr, c connection) Action {
	var at segment
	for _, s := range s.portTree.segments {
		if s.protocol == 0 || s.protocol == c.protocol && s.first <= c.to.Port() && c.to.Port() <= s.last {
			at = s
		}
	}
	in := func(name string) bool { return name != "" && r.sets[name].has(peer, 0) }
	for _, f := range append([]*setExpr{s.portTree.anyPort}, at.exprs[:]...) {
		if f == nil {
			continue
		}
		wider := f.hasWider && in(string(knownAddresses)) && (f.widerRanges == "" || in(f.widerRanges))
		if (f.everywhere || in(f.ranges) || wider) && !in(f.except) || in(f.also) {
			return f.result
		}
	}
	return Deny
}

// checkPortTrees compares the port trees of a local pod with a naive verdict. Segments must decide each connection.
func (r *Rules) checkPortTrees(t *testing.T, d direction, c connection, want naiveVerdict) (results int) {
	pod, peer := d.sides(c.from, c.to.Addr())
	chain := r.isolated[d][pod]
	if chain == nil {
		return 0
	}
	actions := map[*tierChain]Action{chain.admin: Pass}
	if want.admin != nil {
		actions[chain.admin] = want.admin.action
	}
	if actions[chain.admin] == Pass {
		actions[chain.baseline] = map[bool]Action{true: Pass, false: Deny}[want.allowed]
	}
	for s, action := range actions {
		if s == nil || s.portTree.name == "" {
			continue
		}
		if got := r.portTreeResult(s, peer, c); got != action && (got != Deny || s.portTree.segments != nil) {
			t.Fatalf("%v of %v: the shortcut has %v, want %v\n%v", d, c, got, action, r)
		}
		results++
	}
	return results
}

func TestTiersEqualTheNaiveEvaluator(t *testing.T) {
	testenv.Long(t)
	all, seen := connections(TCP, UDP, SCTP), map[string]int{}
	for seed := range rounds(t, 12, 60) {
		e := enforcerOf(t, emptyCluster(seed%2 == 1))
		m := newModel(seed, e.Sink())
		for range 15 {
			m.step(e.Sink())
			fresh := indexOf("here", m.cluster())
			rules := fresh.compile()
			require.Equal(t, rules.String(), e.Rules().String(), "seed %d", seed)
			require.True(t, layout{}.next(rules, e.config).Equal(e.want.Table), "seed %d", seed)
			require.Equal(t, fresh.setCosts, e.index.setCosts, "seed %d", seed)
			for _, c := range all {
				for d := range directions {
					if pod, _ := d.sides(c.from, c.to.Addr()); m.owner(pod).Node != "here" {
						continue
					}
					want := m.decide(c, d)
					if rules.passes(d, c.protocol, c.from, c.to) != want.allowed {
						t.Fatalf("seed %d: %v of %v: want %+v\n%v", seed, d, c, want, rules)
					}
					if rules.checkPortTrees(t, d, c, want) > 0 {
						seen["shortcut"]++
					}
					for tier, want := range map[Tier]*sourceRule{Admin: want.admin, Baseline: want.baseline} {
						if want == nil {
							continue
						}
						got, _ := fresh.clusterRule(d, tier, c.protocol, c.from, c.to)
						if got.policy == nil || got.policy.Name != want.policy.Name || got.index != want.index ||
							got.action != want.action || got.closed != want.closed {
							t.Fatalf("seed %d: %v of %v: want %+v, got %+v\n%v", seed, d, c, want, got, rules)
						}
						seen[string(tier)+string(want.action)]++
					}
				}
			}
		}
	}
	require.Len(t, seen, 7, "the shortcut and each action of each tier have decided")
}
