package policy

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"
)

// In each case, only the addresses in 10.9.7.0/24 have another verdict.
func TestOneRangeAmongManyMakesTheVerdictUnknown(t *testing.T) {
	const odd = "10.9.7.0/24"
	network := func(action Action, prefix string) ClusterRule {
		return ClusterRule{Action: action, Peers: []ClusterPeer{{Networks: []netip.Prefix{netip.MustParsePrefix(prefix)}}}}
	}
	block := func(prefix string, port Port) Rule { return Rule{[]Peer{blockPeer(prefix)}, []Port{port}} }
	named := func(name string) Port { return Port{Protocol: TCP, Name: name} }

	for name, c := range map[string]struct {
		admin, baseline []ClusterRule
		own             []Rule
	}{
		"another action": {
			admin: []ClusterRule{network(Accept, "10.9.9.0/24"), network(Deny, odd), network(Accept, "10.9.0.0/16")},
		},
		"another tier": {
			admin:    []ClusterRule{network(Deny, "192.0.2.0/24"), network(Pass, "10.9.0.0/16")},
			baseline: []ClusterRule{network(Pass, "10.9.9.0/24"), network(Deny, odd)},
		},
		"another port":       {own: []Rule{block("10.9.0.0/16", tcp(80)[0]), block(odd, tcp(5432)[0])}},
		"another named port": {own: []Rule{block("10.9.0.0/16", named("dns")), block(odd, named("sql"))}},
	} {
		cluster := guardedDB(Rule{})
		cluster.Pods[0].Addresses = nil
		cluster.ClusterPolicies = []ClusterPolicy{
			{Name: "admin", Tier: Admin, Egress: c.admin}, {Name: "baseline", Tier: Baseline, Egress: c.baseline},
		}
		if c.own != nil {
			cluster.Policies = append(cluster.Policies,
				Policy{Namespace: "x", Name: "web", Pods: app("web"), Egress: &Isolation{c.own}})
		}

		q := webToDB("sql")
		q.To.Within = []netip.Prefix{netip.MustParsePrefix("10.9.0.0/16")}
		got := explained(t, cluster, q).Connections[0].Egress
		require.Equal(t, Unknown, got.Verdict, name)
		require.Contains(t, got.Reason, " at 10.9.7.0", name)
	}
}

func TestPeersDifferByLabelsPortsAndAddresses(t *testing.T) {
	var c Cluster
	var ends []End
	for i := range 16 { // each combination of four properties
		p := Pod{Namespace: "x", Name: fmt.Sprint(i), Labels: NewLabels(map[string]string{"app": fmt.Sprint(i & 1)})}
		end := podEnd(p.Name)
		if i&2 != 0 {
			p.Ports = []NamedPort{{"http", TCP, 80}}
		}

		address := netip.AddrFrom4([4]byte{10, byte(i & 4), 0, byte(1 + i)})
		if i&8 != 0 {
			p.Addresses = []netip.Addr{address}
		} else {
			end.Within = []netip.Prefix{netip.PrefixFrom(address, 16).Masked()}
		}
		c.Pods, ends = append(c.Pods, p), append(ends, end)
	}

	http := []Port{{Protocol: TCP, Name: "http"}}
	for name, rules := range map[string][]Rule{
		"0": {{Peers: []Peer{{Pods: app("1")}, blockPeer("10.4.0.0/16")}}},
		"1": {{[]Peer{blockPeer("10.0.0.0/16")}, http}},
	} {
		c.Policies = append(c.Policies, Policy{Namespace: "x", Name: name, Pods: app(name), Egress: &Isolation{rules}})
	}
	requireVerdictsOfExplain(t, c, Question{Port: "80"}, ends)
}
