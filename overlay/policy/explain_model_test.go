package policy

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
)

// allowingRule returns the first rule of a namespace's policies that allows a direction, by name and index.
func (m *model) allowingRule(c connection, d direction) *RuleRef {
	address, peer := d.sides(c.from, c.to.Addr())
	pod := m.owner(address)
	for _, key := range slices.Sorted(maps.Keys(m.policies)) {
		p := m.policies[key]
		part := [directions]*Isolation{ingress: p.Ingress, egress: p.Egress}[d]
		if p.Namespace != pod.Namespace || part == nil || !m.matches(p.Pods, pod.Labels) {
			continue
		}
		for i, r := range part.Allow {
			if m.ruleMatches(r, p.Namespace, c, peer) {
				return &RuleRef{Policy: p.Namespace + "/" + p.Name, Index: i, Action: Accept}
			}
		}
	}
	return nil
}

// expected returns the verdict and the rules of the naive evaluator, without the texts.
func (m *model) expected(c connection, d direction) Decision {
	r, want := m.decide(c, d), Decision{Verdict: Denied}
	if r.allowed {
		want.Verdict = Allowed
	}
	for i, found := range []*sourceRule{r.admin, r.baseline} {
		if found == nil {
			continue
		}
		name := found.policy.rules(d)[found.index].Name
		ref := RuleRef{[]Tier{Admin, Baseline}[i], found.policy.Name, found.index, name, found.action}
		if found.action == Pass {
			want.Passed = append(want.Passed, ref)
		} else {
			want.Rule = &ref
		}
	}
	if r.isolated {
		want.Rule = m.allowingRule(c, d)
	}
	return want
}

func (c connection) question() Question {
	return Question{From: End{Address: c.from}, To: End{Address: c.to.Addr()}, Port: formatPort(c.protocol, c.to.Port())}
}

// The enforcer has facts for the pods of "here", and predicts the others.
func TestExplanationsEqualTheNaiveEvaluator(t *testing.T) {
	testenv.Long(t)
	all, seen := connections(TCP, UDP, SCTP), map[string]bool{}
	for seed := range rounds(t, 18, 24) {
		enforcer := enforcerOf(t, emptyCluster(seed >= 12))
		sink := enforcer.Sink()
		if seed%2 == 0 { // cluster policies would hide most of the others
			sink.ClusterPolicies = nil
		}
		m := newModel(seed, sink)
		for range 60 {
			m.step(sink)
			c := pick(m, all...)
			live, err := enforcer.Explain(c.question())
			require.NoError(t, err)
			for i, e := range []Explanation{explained(t, m.cluster(), c.question()), live} {
				for d, got := range [directions]Decision{ingress: e.Connections[0].Ingress, egress: e.Connections[0].Egress} {
					want := m.expected(c, direction(d))
					pod, peer := direction(d).sides(c.from, c.to.Addr())
					enforced := i == 1 && m.owner(pod).Node == "here"
					if m.isUnknownPod(pod) || m.isUnknownPod(peer) && m.owner(pod).Name != "" && !enforced {
						want = Decision{Verdict: Unknown} // the pod's own node may know more
					}
					require.Equal(t, want, Decision{Verdict: got.Verdict, Passed: got.Passed, Rule: got.Rule},
						"seed %d: %v of %v:\n%v", seed, direction(d), c, e)
					require.Equal(t, got.Nearest != nil, len(got.Mismatches) > 0)
					rule := cmp.Or(got.Rule, &RuleRef{})
					seen[fmt.Sprint(got.Verdict, " ", rule.Tier, rule.Action)] = true
					seen[fmt.Sprint("passed ", len(got.Passed) > 0)], seen[fmt.Sprint("predicted ", got.Predicted)] = true, true
				}
			}
			m.requireSoundWithoutAddress(t, c)
		}
	}
	require.Len(t, seen, 12, "each action of each tier has decided: %v", seen)
}

// requireSoundWithoutAddress takes the addresses from the client. A verdict must then hold for its real address, too.
func (m *model) requireSoundWithoutAddress(t *testing.T, c connection) {
	cluster, q, client := m.cluster(), c.question(), m.owner(c.from)
	if client.Name == "" || m.anyCIDR(func(p PodCIDR) bool { return slices.Contains(p.Reserved, c.from) }) ||
		slices.ContainsFunc(cluster.Nodes, func(n Node) bool { return slices.Contains(n.Addresses, c.from) }) {
		return
	}
	for i, p := range cluster.Pods {
		if slices.Contains(p.Addresses, c.from) {
			cluster.Pods[i].Addresses = nil
		}
	}
	q.From = End{Namespace: client.Namespace, Name: client.Name}
	q.From.Within = []netip.Prefix{netip.PrefixFrom(c.from, c.from.BitLen()-8)}
	if got := explained(t, cluster, q).Connections[0].Ingress; got.Verdict != Unknown {
		require.Equal(t, m.expected(c, ingress).Verdict, got.Verdict, "%v: %v", c, got.Reason)
	}
}
