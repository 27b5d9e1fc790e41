package policy

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// requireVerdictsOfExplain compares each cell of the table with the answer of a new simulation.
func requireVerdictsOfExplain(t *testing.T, c Cluster, q Question, ends []End) [][][]Verdict {
	t.Helper()
	table := newSimulation(c).Verdicts(q, ends, ends, slices.Repeat([]string{q.Port}, len(ends)))
	for i, from := range ends {
		for j, to := range ends {
			q.From, q.To = from, to
			e, _ := Explain(c, q) // it has no connections after an error

			var want []Verdict
			for _, connection := range e.Connections {
				want = append(want, connection.Verdict)
			}
			require.Equal(t, want, table[i][j], "%+v:\n%v", q, e)
		}
	}
	return table
}

func TestVerdictsEqualThoseOfExplain(t *testing.T) {
	all := connections(TCP, UDP)
	for seed := range rounds(t, 4, 12) {
		sink := enforcerOf(t, emptyCluster(seed%3 == 0)).Sink()
		if seed%2 == 0 { // cluster policies would hide most of the others
			sink.ClusterPolicies = nil
		}
		m := newModel(seed, sink)
		for range 60 {
			m.step(sink)
		}

		c, example := m.cluster(), pick(m, all...)
		ends := []End{{Address: example.from}, {HostNetwork: true}, podEnd("absent")}
		for i, p := range c.Pods {
			ends = append(ends, End{Namespace: p.Namespace, Name: p.Name})
			if i%3 == 0 {
				c.Pods[i].Addresses = nil
			}
			if i%4 == 0 {
				c.Pods[i].Node = ""
			}
		}

		q := example.question()
		q.Audit = pick(m, nil, &Audit{Namespaces: []string{"x"}})
		requireVerdictsOfExplain(t, c, q, ends)
	}
}

func TestReplicasDifferByTheBudgetsOfTheirNodes(t *testing.T) {
	var c Cluster
	var ends []End
	for i, placed := range [][2]string{{"web", "a"}, {"db", "b"}, {"db", "c"}, {"other", "c"}} {
		c.Pods = append(c.Pods, Pod{
			Namespace: "x", Name: fmt.Sprint(i), Node: placed[1], Labels: NewLabels(map[string]string{"app": placed[0]}),
			Addresses: []netip.Addr{netip.AddrFrom4([4]byte{10, 0, 0, byte(1 + i)})},
		})
		ends = append(ends, podEnd(fmt.Sprint(i)))
	}
	for name, count := range map[string]int{"db": 3000, "other": 2500} { // only the smaller one fits on the node c
		ports := repeated(count, func(i int) Port { return tcp(1 + i)[0] })
		c.Policies = append(c.Policies,
			Policy{Namespace: "x", Name: name, Pods: app(name), Ingress: &Isolation{[]Rule{{Ports: ports}}}})
	}

	table := requireVerdictsOfExplain(t, c, Question{Port: "80"}, ends[:3])
	require.Equal(t, [][]Verdict{{Allowed}, {Allowed}, {Denied}}, table[0])
}

func TestAPeerWithoutAnIPCanExceedTheBudgetOfOneNode(t *testing.T) {
	c := Cluster{Pods: []Pod{{Namespace: "x", Name: "web"}}}
	ends := []End{podEnd("web")}
	for i, placed := range [][2]string{{"db", "a"}, {"db", "b"}, {"other", "b"}} {
		c.Pods = append(c.Pods, Pod{
			Namespace: "x", Name: fmt.Sprint(i), Node: placed[1], Labels: NewLabels(map[string]string{"app": placed[0]}),
			Addresses: []netip.Addr{netip.AddrFrom4([4]byte{10, 0, 0, byte(1 + i)})},
		})
		ends = append(ends, podEnd(fmt.Sprint(i)))
	}

	// Each port of web is an element, once it has an IP. Only the smaller policy then fits on the node b.
	for name, count := range map[string]int{"db": 60_000, "other": 50_000} {
		c.Pods[0].Ports = append(c.Pods[0].Ports,
			repeated(count, func(i int) NamedPort { return NamedPort{name, TCP, uint16(1 + i)} })...)
		rule := Rule{Ports: []Port{{Protocol: TCP, Name: name}}}
		c.Policies = append(c.Policies, Policy{Namespace: "x", Name: name, Pods: app(name), Egress: &Isolation{[]Rule{rule}}})
	}

	table := newSimulation(c).Verdicts(Question{}, ends[1:3], ends[:1], []string{"80"})
	require.Equal(t, [][][]Verdict{{{Allowed}}, {{Denied}}}, table)
}

func TestANamedPortOfAPodWithoutAnIPDoesNotHideAnIPBlock(t *testing.T) {
	c := guardedDB(Rule{})
	c.Pods[0].Addresses = nil
	rule := Rule{[]Peer{blockPeer("10.9.0.0/16", "10.9.7.0/24")}, []Port{{Protocol: TCP, Name: "sql"}}}
	c.Policies = append(c.Policies,
		Policy{Namespace: "x", Name: "web", Pods: app("web"), Egress: &Isolation{[]Rule{rule}}})

	q := webToDB("sql")
	q.To.Within = []netip.Prefix{netip.MustParsePrefix("10.9.0.0/16")}
	require.Equal(t, Unknown, explained(t, c, q).Verdict)
}
