// Command bandwidth is a chained CNI plugin that limits the traffic of a container in both directions:
//
//	{"type": "bandwidth", "capabilities": {"bandwidth": true}}
//
// Its code is in package shaper, because examples/bridge-vxlan ships the same plugin as cnikit-bandwidth.
package main

import (
	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/examples/bandwidth/shaper"
)

func main() { cni.Main(shaper.Handler()) }
