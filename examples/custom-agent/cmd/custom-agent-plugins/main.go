// Command custom-agent-plugins serves the CNI plugins. It runs for each pod, and starts faster than the large agent,
// which installs it from its own directory. It must serve the same plugins as the agent's Config.Plugins.
package main

import "github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"

func main() { plugins.For("custom-agent").Main(nil) }
