package extensions_test

import (
	"context"
	"fmt"

	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/extensions"
)

// This agent hosts the extensions that have a socket in a directory.
func Example() {
	hooks := extensions.New(extensions.Options{Source: "directory", Each: extension.Extension{Policy: extension.Always}})
	config := agent.Config{Features: []agent.Feature{hooks.Feature()}} // and a backend
	fmt.Println(agent.Run(context.Background(), config, "-extension-points=pod,wire"))
	// Output: -extension-points="wire": is not a place; use pod, overlay, device or xdp
}
