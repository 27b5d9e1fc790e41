package flowtables_test

import (
	"flag"
	"fmt"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/flowtables"
)

// The program has the feature, and the operator switches it on.
func Example() {
	config := agent.Config{Features: []agent.Feature{flowtables.Feature(flowtables.Options{Disabled: true})}}
	var flags flag.FlagSet
	config.Features[0].Flags(&flags)
	flags.VisitAll(func(f *flag.Flag) { fmt.Printf("-%s=%s\n", f.Name, f.DefValue) })
	// Output: -flowtable=false
}
