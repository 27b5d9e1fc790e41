package policies_test

import (
	"context"
	"fmt"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
)

// Policies come from the cluster of the nodes.
func Example() {
	cluster := &kube.Cluster{}
	// and a backend
	config := agent.Config{
		Features: []agent.Feature{cluster.Feature(), policies.Feature(cluster, policies.Options{OwnNode: true})},
	}
	fmt.Println(agent.Run(context.Background(), config, "-source=file"))
	// Output: -network-policy: policies come from the Kubernetes API; use -source kube, or -network-policy=false
}
