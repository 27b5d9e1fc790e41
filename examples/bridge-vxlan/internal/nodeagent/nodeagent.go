// Package nodeagent is the cnikit-agent program: package overlay/agent with the VXLAN and WireGuard backends, and
// all features.
//
// See [Monitor the network], and the [reference] of commands, flags, metrics and exit codes.
//
// [Monitor the network]: https://github.com/cnikit/cnikit/blob/main/docs/run/monitor.md
// [reference]: https://github.com/cnikit/cnikit/blob/main/docs/reference/agent.md
package nodeagent

import (
	"github.com/cnikit/cnikit/datapath/extension"
	extensionkube "github.com/cnikit/cnikit/datapath/extension/kube"
	extensionmetrics "github.com/cnikit/cnikit/datapath/extension/metrics"
	datapathmetrics "github.com/cnikit/cnikit/datapath/metrics"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/cri"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
	"github.com/cnikit/cnikit/overlay/agent/flowtables"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
	"github.com/cnikit/cnikit/overlay/agent/prometheus"
	overlaykube "github.com/cnikit/cnikit/overlay/kube"
	wireguardmetrics "github.com/cnikit/cnikit/overlay/wireguard/metrics"
)

// Main runs the whole program and exits the process. The version command prints version or, if that is empty, the
// version that the go command recorded in the executable.
func Main(version string) { agent.Main(config(version)) }

// config returns the agent's configuration. It includes all features, most of them off until a flag
// enables them.
func config(version string) agent.Config {
	cluster := &kube.Cluster{Disabled: true, AgentSelector: "app.kubernetes.io/name=cnikit"}
	tunnel := newTunnel()

	var hooks *extensions.Host
	fromCluster := func(n *agent.Node, dir string) (extension.Source, error) {
		api, err := overlaykube.Config(cluster.Kubeconfig)
		return extensionkube.Source{
			Config: api, Dir: dir, Node: n.Config().Node, Status: hooks.Status, Log: n.Config().Log,
			OnError: func(err error) { n.Warn("source", err) },
		}, err
	}
	hooks = extensions.New(extensions.Options{
		Sources: map[string]func(*agent.Node, string) (extension.Source, error){"kube": fromCluster},
	})

	return agent.Config{
		Program:  "cnikit-agent",
		Version:  version,
		Commands: []agent.Command{publicKeyCommand(), rotateKeyCommand()},
		Features: []agent.Feature{
			tunnel.feature(),
			tunnel.stepGuard(),
			tunnel.vxlanFlags(),
			tunnel.wireguardFlags(),
			cluster.Feature(),
			cri.Feature(""),
			policies.Feature(cluster, policies.Options{}),
			flowtables.Feature(flowtables.Options{Disabled: true}),
			hooks.Feature(),
			prometheus.Feature(extensionmetrics.NewCollector(hooks.Status), datapathmetrics.NewCollector(hooks.Attachments),
				wireguardmetrics.NewCollector(tunnel.status)),
		},
	}
}
