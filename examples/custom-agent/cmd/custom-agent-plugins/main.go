// Command custom-agent-plugins serves the CNI plugins. It runs for each pod, and starts faster than the large agent,
// which installs it from its own directory.
package main

import "github.com/cnikit/cnikit/examples/custom-agent/internal/plugins"

func main() { plugins.All().Main(nil) }
