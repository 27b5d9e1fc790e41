package main

import (
	"fmt"
	"strconv"

	corev1 "k8s.io/api/core/v1"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/segments"
)

// A product without NetworkAttachmentDefinitions can give each labeled Namespace a segment.
func Example_namespaces() {
	cluster, tenants := &kube.Cluster{}, segments.New(segments.Options{})

	segmentOf := func(n *corev1.Namespace) (segments.Segment, error) {
		label, found := n.Labels["example.com/vni"]
		if !found {
			return segments.Segment{}, kube.ErrSkip
		}
		vni, _ := strconv.Atoi(label) // The set reports 0 as invalid.
		return segments.Segment{VNI: vni, Created: n.CreationTimestamp.Time}, nil
	}
	watch := kube.Watch(cluster, corev1.SchemeGroupVersion.WithResource("namespaces"), segmentOf, tenants)

	_ = agent.Config{Secondary: true, Features: []agent.Feature{cluster.Feature(), tenants.Feature(), watch}}
	// Output:
}

// Any other source can declare segments too.
func Example_ownSource() {
	tenants := segments.New(segments.Options{})
	tenants.Replace(map[string]segments.Segment{
		"storage": {VNI: 100},
		"lab":     {VNI: 200, Nodes: []string{"node1", "node2"}},
	})
	tenants.Amend(map[string]segments.Segment{"backup": {VNI: 300}}, []string{"lab"})

	fmt.Println(tenants.NameOf(300))
	// Output: backup <nil>
}
