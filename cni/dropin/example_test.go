package dropin_test

import (
	"github.com/cnikit/cnikit/cni/dropin"
	"github.com/cnikit/cnikit/cni/portmap"
)

// This program adds host ports to a pod network that lacks them. Its DaemonSet runs:
//
//	host-ports install -config '{"capabilities": {"portMappings": true}}'
func Example() {
	dropin.Main("host-ports", portmap.Plugin().Handler())
}
