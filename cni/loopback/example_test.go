package loopback_test

import (
	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/loopback"
)

// This is the main function of a plugin executable, for the configuration
//
//	{"type": "loopback"}
func ExamplePlugin() {
	cni.Main(loopback.Plugin().Handler())
}
