package portmap_test

import (
	"fmt"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/portmap"
)

// This is the main function of a plugin executable, for the configuration
//
//	{"type": "cnikit-portmap", "capabilities": {"portMappings": true}}
func ExamplePlugin() {
	cni.Main(portmap.Plugin().Handler())
}

// A configuration of the reference plugin works unchanged. An invalid value is refused with a fix.
func ExampleConfig_Validate() {
	fmt.Println(portmap.Config{ConditionsV4: []string{"!", "-d", "192.0.2.0/24"}}.Validate())
	fmt.Println(portmap.Config{ConditionsV4: []string{"-i", "eth0"}}.Validate())
	// Output:
	// <nil>
	// conditionsV4="-i eth0": has a condition that is not an address match; use only source and destination addresses, such as ["!", "-d", "192.0.2.0/24"], or the reference plugin for this network
}
