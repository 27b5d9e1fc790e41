// Command custom-agent-plugins serves the CNI plugins. It runs for each pod, and starts faster than the large agent,
// which installs it from its own directory. It must serve the same plugins as the agent's Config.Plugins.
package main

import (
	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
)

const name = "custom-agent"

func main() {
	all := plugins.For(name)
	all[name+"-portmap-bridge"] = cni.Chain(all[name+"-bridge"], all[name+"-portmap"])
	all[name+"-portmap-ptp"] = cni.Chain(all[name+"-ptp"], all[name+"-portmap"])
	all.Main(nil)
}
