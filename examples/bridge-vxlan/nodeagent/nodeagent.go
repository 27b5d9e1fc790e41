// Package nodeagent is the program cnikit-agent: package overlay/agent with the backends VXLAN and WireGuard, and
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

// Main is the whole program. It ends the process. The command version prints version, or, if it is empty, the version
// that the go command recorded in the executable.
func Main(version string) { agent.Main(config(version)) }

// config has all features, and each is off until a flag asks for it.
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
			policies.Feature(cluster, policies.Options{Disabled: true}),
			flowtables.Feature(flowtables.Options{Disabled: true}),
			hooks.Feature(),
			prometheus.Feature(extensionmetrics.NewCollector(hooks.Status), datapathmetrics.NewCollector(hooks.Attachments),
				wireguardmetrics.NewCollector(tunnel.status)),
		},
	}
}
