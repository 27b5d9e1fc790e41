package policy_test

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/overlay/policy"
)

// The database accepts the pods with the label app=web, and the client has another value.
func ExampleExplain() {
	pod := func(name, node, address string) policy.Pod {
		return policy.Pod{
			Namespace: "shop", Name: name, Node: node, Labels: policy.NewLabels(map[string]string{"app": name}),
			Addresses: []netip.Addr{netip.MustParseAddr(address)},
		}
	}
	cluster := policy.Cluster{
		Pods: []policy.Pod{pod("db", "node1", "10.244.1.5"), pod("report", "node2", "10.244.2.7")},
		Policies: []policy.Policy{{
			Namespace: "shop", Name: "db", Pods: policy.Match(map[string]string{"app": "db"}),
			Ingress: &policy.Isolation{Allow: []policy.Rule{{
				Peers: []policy.Peer{{Pods: policy.Match(map[string]string{"app": "web"})}},
				Ports: []policy.Port{{Protocol: policy.TCP, Number: 5432}},
			}}},
		}},
	}
	explanation, err := policy.Explain(cluster, policy.Question{
		From: policy.End{Namespace: "shop", Name: "report"},
		To:   policy.End{Namespace: "shop", Name: "db"},
		Port: "5432",
	})
	if err != nil {
		fmt.Println(err)
		return
	}
	fmt.Print(explanation)
	// Output:
	// denied
	// pod shop/report (10.244.2.7 on node2) to pod shop/db (10.244.1.5 on node1), 5432/tcp
	//   egress allowed: no policy isolates pod shop/report for egress
	//   ingress denied: pod shop/db is isolated by NetworkPolicy shop/db, and no rule allows the connection
	//     nearest rule: ingress[0] of NetworkPolicy shop/db
	//       pod-labels: the rule needs app=web; pod shop/report has app=report
}
