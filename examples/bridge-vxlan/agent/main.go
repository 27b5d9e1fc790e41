// Command agent is cnikit-agent under its former import path.
//
// Deprecated: use github.com/cnikit/cnikit/examples/bridge-vxlan/cnikit-agent.
package main

import "github.com/cnikit/cnikit/examples/bridge-vxlan/nodeagent"

func main() { nodeagent.Main("") }
