// Command bridge is the plugin cnikit-bridge under its former import path.
//
// Deprecated: use github.com/cnikit/cnikit/examples/bridge-vxlan/cnikit-bridge.
package main

import (
	"os"
	"path/filepath"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
)

func main() {
	name := "cnikit-bridge"
	if filepath.Base(os.Args[0]) == "loopback" { // the agent installs a copy under this name
		name = "cnikit-loopback"
	}
	cni.Main(plugins.All()[name])
}
