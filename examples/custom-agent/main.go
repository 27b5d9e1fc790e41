// Command custom-agent is the node agent of a pod network for Kubernetes. It installs the CNI plugins, routes
// between the nodes of one link, enforces NetworkPolicies, serves metrics, and has all commands of package
// overlay/agent. The manifest custom-agent.yaml runs it on every node. To try it on one:
//
//	custom-agent run -node worker-1 -kubeconfig /etc/kubernetes/admin.conf
//	custom-agent status
package main

import (
	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
	"github.com/cnikit/cnikit/examples/custom-backend/gateways"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
	"github.com/cnikit/cnikit/overlay/agent/prometheus"
)

const (
	name   = "custom-agent" // keeps the plugins of this network apart from those of others
	prefix = "cnikit.io"    // for its Node annotations; two networks in one cluster need different prefixes
)

func main() {
	// cmd/custom-agent-plugins must serve the same plugins. With the combined ones, a pod needs only one process.
	all := plugins.For(name)
	all[name+"-portmap-bridge"] = cni.Chain(all[name+"-bridge"], all[name+"-portmap"])
	all[name+"-portmap-ptp"] = cni.Chain(all[name+"-ptp"], all[name+"-portmap"])

	cluster := &kube.Cluster{AnnotationPrefix: prefix, AgentSelector: "app.kubernetes.io/name=" + name}
	agent.Main(agent.Config{
		Program:     name,
		Network:     "routed",
		Backend:     gateways.New(), // all nodes must be on one link
		Plugins:     all,
		Conflist:    agent.Conflist{Plugin: "ptp"}, // add your own plugins as Chain
		Executables: agent.Executables{Dir: "/opt/cni/bin"},
		Features: []agent.Feature{
			cluster.Feature(),
			policies.Feature(cluster, policies.Options{}),
			prometheus.Feature(),
		},
	})
}
