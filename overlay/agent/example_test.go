package agent_test

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/policies"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/reconcile"
)

// This is the main function of a node agent for Kubernetes. It puts pods on a bridge, connects the nodes with VXLAN,
// and enforces NetworkPolicies. Its executable also contains the CNI plugins, and installs itself under their names.
func ExampleMain() {
	backend, err := vxlan.New(vxlan.Config{Masqueraded: true})
	if err != nil {
		panic(err)
	}

	cluster := &kube.Cluster{}
	agent.Main(agent.Config{
		Program:     "my-agent",
		Backend:     backend,
		Plugins:     plugins.All(), // bridge, IPAM, host ports and loopback
		Executables: agent.Executables{Dir: "/opt/cni/bin"},
		Features:    []agent.Feature{cluster.Feature(), policies.Feature(cluster, policies.Options{})},
	})
}

// A program ships the standard plugins under its own name, and chains two more.
func ExampleChainedPlugin() {
	audit := cni.Plugin[struct{}]{
		Type: "my-agent-audit",
		Add: func(_ context.Context, r *cni.Request[struct{}]) (*cni.Result, error) {
			r.Log.Info("a pod starts")
			return r.RequirePrevResult()
		},
		Del: cni.NoState[struct{}], Check: cni.NoState[struct{}], GC: cni.NoState[struct{}], Status: cni.Ready[struct{}],
	}

	const name = "my-agent"
	config := agent.Config{
		Program: name,
		Plugins: plugins.For(name),
		Conflist: agent.Conflist{Chain: []agent.ChainedPlugin{
			{Type: name + "-audit", Handler: audit.Handler(), Capabilities: []string{"io.kubernetes.cri.pod-annotations"}},
			{Type: "tuning", Config: map[string]any{"txQLen": 2000}}, // another program's plugin
		}},
		Executables: agent.Executables{Dir: "/opt/cni/bin"},
	}

	var err error
	if config.Backend, err = vxlan.New(vxlan.Config{Masqueraded: true}); err != nil {
		panic(err)
	}
	agent.Main(config)
}

// A feature adds a flag, and a finding that depends on it. A program passes such a configuration to [agent.Main].
func ExampleFeature() {
	var license string
	licensed := agent.Feature{
		Name:  "license",
		Flags: func(f *flag.FlagSet) { f.StringVar(&license, "license", "", "`file` with the license") },
		Configure: func(*agent.Config) error {
			if !filepath.IsAbs(license) {
				return fmt.Errorf("-license=%q: is not an absolute path", license)
			}
			return nil
		},
		Start: func(n *agent.Node) (agent.Hooks, error) {
			findings := func() reconcile.Findings {
				if _, err := os.Stat(license); err != nil {
					return reconcile.Findings{{
						Level: reconcile.Advisory, Code: "license-missing", Message: err.Error(), Fix: "mount the Secret",
					}}
				}
				return nil
			}
			return agent.Hooks{Findings: findings, Files: map[string]func(){license: n.Refresh}}, nil
		},
	}

	backend, err := vxlan.New(vxlan.Config{})
	if err != nil {
		panic(err)
	}
	config := agent.Config{Program: "my-agent", Backend: backend, Features: []agent.Feature{licensed}}

	code := agent.Execute(context.Background(), config, []string{"run", "-node=a", "-license=here"}, os.Stdout, os.Stdout)
	fmt.Println("exit code", code)
	// Output:
	// my-agent: -license="here": is not an absolute path
	// exit code 1
}
