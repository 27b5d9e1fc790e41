// Command custom-agent is a complete node agent for Kubernetes with a backend of its own: it routes between the nodes
// of one link, and attaches pods with cnikit-ptp. It enforces NetworkPolicies, serves metrics, and has all commands of
// package overlay/agent:
//
//	custom-agent run -node worker-1 -kubeconfig /etc/kubernetes/admin.conf -bin-dir /opt/cni/bin
//	custom-agent status
//
// The plugins cnikit-ptp, cnikit-ipam and cnikit-portmap of examples/bridge-vxlan belong into its directory.
package main

import (
	"github.com/cnikit/cnikit/examples/custom-backend/gateways"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
	"github.com/cnikit/cnikit/overlay/agent/prometheus"
)

func main() {
	cluster := &kube.Cluster{}
	agent.Main(agent.Config{
		Program:  "custom-agent",
		Network:  "routed",
		Backend:  gateways.New(),
		Conflist: agent.Conflist{Plugin: "ptp"},
		Features: []agent.Feature{
			cluster.Feature(),
			policies.Feature(cluster, policies.Options{}),
			prometheus.Feature(),
		},
	})
}
