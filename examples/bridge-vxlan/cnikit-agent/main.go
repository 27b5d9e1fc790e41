// Command cnikit-agent is the node agent of the bridge + VXLAN network, and its installer.
// Package nodeagent describes its commands, and "cnikit-agent help" their flags.
package main

import "github.com/cnikit/cnikit/examples/bridge-vxlan/internal/nodeagent"

// version is set by the linker (-X main.version=…) for builds without a module version.
var version string

func main() { nodeagent.Main(version) }
