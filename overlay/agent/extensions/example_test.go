package extensions_test

import (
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
