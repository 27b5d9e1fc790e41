package ptp_test

import (
	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// This is the main function of a plugin executable with IPAM built in, for the configuration
//
//	{"type": "cnikit-ptp", "ipMasq": true, "ipam": {"type": "cnikit-ipam", "subnet": "10.77.0.0/24"}}
func ExamplePlugin() {
	p := ptp.Plugin()
	p.Delegates = cni.Executors{cni.Builtin{"cnikit-ipam": plugin.Plugin().Handler()}, cni.Exec{}}
	cni.Main(p.Handler())
}
