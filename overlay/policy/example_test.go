package policy_test

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/overlay/policy"
)

// Only the web server may connect to the database.
func ExampleCompile() {
	web, db := map[string]string{"app": "web"}, map[string]string{"app": "db"}
	client, server := netip.MustParseAddr("10.244.2.7"), netip.MustParseAddr("10.244.1.5")
	rules := policy.Compile("node1", policy.Cluster{
		Pods: []policy.Pod{
			{Namespace: "shop", Name: "db", Node: "node1", Labels: policy.NewLabels(db), Addresses: []netip.Addr{server}},
			{Namespace: "shop", Name: "web", Node: "node2", Labels: policy.NewLabels(web), Addresses: []netip.Addr{client}},
		},
		Policies: []policy.Policy{{
			Namespace: "shop", Name: "db", Pods: policy.Match(db),
			Ingress: &policy.Isolation{Allow: []policy.Rule{{
				Peers: []policy.Peer{{Pods: policy.Match(web)}},
				Ports: []policy.Port{{Protocol: policy.TCP, Number: 5432}},
			}}},
		}},
	})
	fmt.Print(rules)
	fmt.Println(rules.Allows(policy.TCP, client, netip.AddrPortFrom(server, 5432)))
	fmt.Println(rules.Allows(policy.TCP, client, netip.AddrPortFrom(server, 22)))
	// Output:
	// 10.244.1.5: ingress_93910b0437386d3d1404d633
	//   allow tcp 5432 with pods_74fc85d8186e4ec8718f1dc4
	//   deny the rest
	// pods_74fc85d8186e4ec8718f1dc4: 10.244.2.7
	// true
	// false
}

// No pod may reach the network of the administrators, whatever the policies of its namespace allow.
func ExampleClusterPolicy() {
	pod := netip.MustParseAddr("10.244.1.5")
	rules := policy.Compile("node1", policy.Cluster{
		Pods:     []policy.Pod{{Namespace: "shop", Name: "web", Node: "node1", Addresses: []netip.Addr{pod}}},
		Policies: []policy.Policy{{Namespace: "shop", Name: "all", Egress: &policy.Isolation{Allow: []policy.Rule{{}}}}},
		ClusterPolicies: []policy.ClusterPolicy{{
			Name: "management", Tier: policy.Admin,
			Egress: []policy.ClusterRule{{
				Action: policy.Deny,
				Peers:  []policy.ClusterPeer{{Networks: []netip.Prefix{netip.MustParsePrefix("192.0.2.0/24")}}},
			}},
		}},
	})
	fmt.Println(rules.Allows(policy.TCP, pod, netip.MustParseAddrPort("192.0.2.7:22")))
	fmt.Println(rules.Allows(policy.TCP, pod, netip.MustParseAddrPort("198.51.100.7:443")))
	// Output:
	// false
	// true
}
