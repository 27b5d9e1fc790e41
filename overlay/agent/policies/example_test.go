package policies_test

import (
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// This agent enforces the NetworkPolicies of the cluster that its nodes come from.
func Example() {
	backend, err := vxlan.New(vxlan.Config{})
	if err != nil {
		panic(err)
	}
	cluster := &kube.Cluster{}
	agent.Main(agent.Config{
		Program:  "my-agent",
		Backend:  backend,
		Features: []agent.Feature{cluster.Feature(), policies.Feature(cluster, policies.Options{})},
	})
}
