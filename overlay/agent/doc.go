// Package agent is a complete node agent for any backend, source of nodes and CNI plugin.
//
// A program is a [Config] and a call of [Main]:
//
//	func main() {
//		cluster := &kube.Cluster{}
//		agent.Main(agent.Config{
//			Network:  "mynet",
//			Backend:  mybackend.New(),
//			Features: []agent.Feature{cluster.Feature(), policies.Feature(cluster, policies.Options{}), prometheus.Feature()},
//		})
//	}
//
// It has the commands run, install, uninstall, status, plan, check, gc, ready, wait, version and help. [Run] is the
// command run alone, for a program with a command line of its own. docs/sdk/build-a-node-agent.md is the guide.
//
// # The command run
//
// The source feeds the planner of package overlay. The backend with the rules of overlay/filter, the interfaces and
// rules of running pods (cni/repair, cni/rules), the executables, the conflist and the status file are targets of one
// engine. The agent can be killed at any time: the network stays, and the next agent takes it over without a write.
//
// Pods can be attached when the conflist exists. The agent writes it when the essential targets of the backend and the
// plugins are in place, and then keeps the status file up to date. The conflist names this file, so that STATUS of the
// plugin returns the agent's report, even if the agent does not run any more. The file is below /run, because a node
// does not have a tunnel after a boot.
//
// A Node that is deleted and created again usually gets other Pod CIDRs. The agent then moves backend, bridge and
// conflist to them. Old pods lose their gateway, but can still be deleted.
//
// All parts share one subscription to the kernel's events, one snapshot of the links, and one poller of nftables.
//
// # Findings
//
// A fault that the agent does not repair is a [reconcile.Finding] with a stable code. The status file, the commands
// status and check, and the metric cnikit_agent_findings show the codes. The agent reports conflicting routes and
// routing rules for any backend.
//
// # Features
//
// A [Feature] adds flags, targets, warnings or metrics. The packages below this one are features: kube, policies,
// extensions, flowtables, prometheus and cri. This package does not link Kubernetes, eBPF, gRPC or Prometheus.
package agent
