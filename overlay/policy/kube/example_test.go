package kube_test

import (
	"fmt"
	"net/netip"

	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/cnikit/cnikit/overlay/policy"
	"github.com/cnikit/cnikit/overlay/policy/kube"
)

// A NetworkPolicy can be tested without a cluster. An empty one denies all connections to the pods of its namespace.
func ExampleConvert() {
	deny := &networkingv1.NetworkPolicy{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "deny"}}
	pod, outside := netip.MustParseAddr("10.244.1.5"), netip.MustParseAddr("192.0.2.9")
	rules := policy.Compile("node1", policy.Cluster{
		Pods:     []policy.Pod{{Namespace: "shop", Name: "db", Node: "node1", Addresses: []netip.Addr{pod}}},
		Policies: []policy.Policy{kube.Convert(deny)},
	})
	fmt.Println("in:", rules.Allows(policy.TCP, outside, netip.AddrPortFrom(pod, 443)))
	fmt.Println("out:", rules.Allows(policy.TCP, pod, netip.AddrPortFrom(outside, 443)))
	// Output:
	// in: false
	// out: true
}
