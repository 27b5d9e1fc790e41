// Command tenant-networks-plugins is the CNI plugin. It runs for each pod, and starts faster than the large agent,
// which installs it from its own directory.
package main

import (
	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/examples/tenant-networks/internal/plugin"
)

func main() { cni.Main(plugin.New().Handler()) }
