// Command tenants is the secondary agent of the tests. It has the segment "blue", and its plugin is the bridge plugin.
package main

import (
	"context"
	"flag"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/cri"
	"github.com/cnikit/cnikit/overlay/agent/kube"
	"github.com/cnikit/cnikit/overlay/agent/segments"
	"github.com/cnikit/cnikit/reconcile"
)

const findBridge remote.Query[string, string] = "bridge"

// tunnel is a backend without devices, whose packets go to UDP port 6081.
type tunnel struct{}

func (tunnel) Name() string                       { return "tunnel" }
func (tunnel) Overhead() int                      { return 50 }
func (tunnel) Targets() []reconcile.Target        { return nil }
func (tunnel) SetTopology(overlay.Topology) error { return nil }
func (tunnel) Cleanup(context.Context) error      { return nil }

func (tunnel) Describe() overlay.Description {
	return overlay.Description{Packets: overlay.Packets{Port: 6081}}
}

func (tunnel) Watch(ctx context.Context, _ func(...reconcile.Target)) error {
	<-ctx.Done()
	return nil
}

func main() {
	tenants := segments.New(segments.Options{})
	tenants.Replace(map[string]segments.Segment{"blue": {VNI: 100}})

	var withTunnel bool
	define := func(f *flag.FlagSet) { f.BoolVar(&withTunnel, "tunnel", false, "add a backend") }
	own := agent.Feature{
		Name: "own", Flags: define, UninstallFlags: define,
		Configure: func(c *agent.Config) error {
			if withTunnel {
				c.Backend = tunnel{}
			}
			return nil
		},
		Start: func(*agent.Node) (agent.Hooks, error) {
			return agent.Hooks{Answers: []server.Answer{server.Answering(findBridge, tenants.Bridge)}}, nil
		},
	}

	attach := bridge.Plugin()
	attach.Delegates = cni.Builtin{plugin.Type: plugin.Plugin().Handler()}
	agent.Main(agent.Config{
		Program: "tenants", Secondary: true, Plugins: cni.Builtin{"tenants": attach.Handler()},
		Features: []agent.Feature{(&kube.Cluster{Disabled: true}).Feature(), cri.Feature(""), tenants.Feature(), own},
	})
}
