package kube_test

import (
	"context"
	"fmt"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
)

// The fields of a cluster are the defaults of its flags.
func Example() {
	cluster := &kube.Cluster{Events: true}
	config := agent.Config{Features: []agent.Feature{cluster.Feature()}} // and a backend
	fmt.Println(agent.Run(context.Background(), config, "-source=file"))
	// Output: -events and -node-condition: write to Kubernetes; give -source kube as well, or leave them out
}
