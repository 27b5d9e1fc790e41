// Command chained is an agent with an eBPF map, and a chained plugin that could fill it.
package main

import (
	"context"
	"flag"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

const name = "chained"

func main() {
	hooks := extensions.New(extensions.Options{Programs: &ebpf.CollectionSpec{
		Maps: map[string]*ebpf.MapSpec{"limits": {Type: ebpf.Hash, KeySize: 4, ValueSize: 8, MaxEntries: 16}},
		Programs: map[string]*ebpf.ProgramSpec{"from_pod": {
			Type: ebpf.SchedCLS, License: "Dual BSD/GPL", Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, -1), asm.Return()},
		}},
	}})

	limit := cni.Plugin[struct{}]{
		Add: func(_ context.Context, r *cni.Request[struct{}]) (*cni.Result, error) { return r.RequirePrevResult() },
		Del: cni.NoState[struct{}], Check: cni.NoState[struct{}], GC: cni.NoState[struct{}], Status: cni.Ready[struct{}],
	}

	var unchained, annotated bool
	variants := agent.Feature{
		Flags: func(f *flag.FlagSet) {
			f.BoolVar(&unchained, "unchained", false, "")
			f.BoolVar(&annotated, "annotated", false, "")
		},
		Configure: func(c *agent.Config) error {
			if unchained {
				c.Conflist.Chain = nil
			}
			if annotated {
				c.PodAnnotations = []string{"example.com/limit"}
			}
			return nil
		},
	}

	backend, err := vxlan.New(vxlan.Config{Masqueraded: true})
	if err != nil {
		panic(err)
	}
	agent.Main(agent.Config{
		Program: name, Network: name, Backend: backend, Plugins: plugins.For(name),
		Conflist: agent.Conflist{Chain: []agent.ChainedPlugin{{Type: name + "-limit", Handler: limit.Handler()}}},
		Features: []agent.Feature{hooks.Feature(), variants},
	})
}
