// Command ipam is the plugin cnikit-ipam under its former import path.
//
// Deprecated: use github.com/cnikit/cnikit/examples/bridge-vxlan/cnikit-ipam.
package main

import (
	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/examples/bridge-vxlan/plugins"
)

func main() { cni.Main(plugins.All()["cnikit-ipam"]) }
