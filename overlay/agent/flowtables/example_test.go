package flowtables_test

import (
	"flag"
	"fmt"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/flowtables"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// This agent offloads busy connections, unless the operator passes -flowtable=false.
func Example() {
	backend, err := vxlan.New(vxlan.Config{})
	if err != nil {
		panic(err)
	}
	agent.Main(agent.Config{
		Program:  "my-agent",
		Backend:  backend,
		Features: []agent.Feature{flowtables.Feature(flowtables.Options{})},
	})
}

// With Disabled, the flowtable stays off until the operator turns it on.
func ExampleOptions() {
	config := agent.Config{Features: []agent.Feature{flowtables.Feature(flowtables.Options{Disabled: true})}}
	var flags flag.FlagSet
	config.Features[0].Flags(&flags)
	flags.VisitAll(func(f *flag.Flag) { fmt.Printf("-%s=%s\n", f.Name, f.DefValue) })
	// Output: -flowtable=false
}
