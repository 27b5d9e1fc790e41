package extensions_test

import (
	"context"
	"errors"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// This agent hosts the extensions that have a socket in a directory, and requires each of them.
func Example() {
	backend, err := vxlan.New(vxlan.Config{})
	if err != nil {
		panic(err)
	}
	hooks := extensions.New(extensions.Options{
		Source: "directory",
		Each:   extension.Extension{Policy: extension.Always},
	})
	agent.Main(agent.Config{
		Program:  "my-agent",
		Backend:  backend,
		Features: []agent.Feature{hooks.Feature()},
	})
}

// This agent runs its own program at each pod's link, and fills the program's map. Extensions can hook it.
func ExampleHost_Map() {
	backend, err := vxlan.New(vxlan.Config{})
	if err != nil {
		panic(err)
	}
	spec, err := ebpf.LoadCollectionSpec("firewall.o") // has the program from_pod and the map denied_ports
	if err != nil {
		panic(err)
	}
	hooks := extensions.New(extensions.Options{Source: "directory", Programs: spec})
	denyTelnet := func(ctx context.Context) error {
		ports, err := hooks.Map(ctx, "denied_ports")
		if err != nil {
			return err
		}
		return errors.Join(ports.Put(uint16(23), uint8(1)), ports.Close())
	}
	agent.Main(agent.Config{
		Program: "my-agent",
		Backend: backend,
		Features: []agent.Feature{hooks.Feature(), {
			Name:  "firewall",
			Start: func(*agent.Node) (agent.Hooks, error) { return agent.Hooks{Run: denyTelnet}, nil },
		}},
	})
}
