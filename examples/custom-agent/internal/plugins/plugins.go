// Package plugins has the CNI plugins of the network.
package plugins

import (
	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/loopback"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/cni/remote"
	ipamplugin "github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/policy/guard"
)

// Program is the agent's name. It keeps the plugins of this network apart from those of others.
const Program = "custom-agent"

// All returns the plugins by type. The agent installs them, and chains -ptp, -notices and -portmap.
// To attach pods in your own way, replace -ptp. To chain one more, set a Conflist.Template in main.go.
func All() cni.Builtin {
	// IPs come from the node's Pod CIDRs, or from the agent if it runs with -serve=ipam.
	ipam := remote.Client{}.IPAMOr(ipamplugin.Plugin().Handler())
	attach := ptp.Plugin()
	attach.Delegates = cni.Executors{cni.Builtin{ipamplugin.Type: ipam}, cni.Exec{}}

	return cni.Builtin{
		Program + "-ptp":      attach.Handler(),            // gives each pod a veth pair and a route
		Program + "-notices":  guard.Notices(),             // holds a pod back until its policies are in force
		Program + "-portmap":  portmap.Plugin().Handler(),  // opens host ports
		Program + "-loopback": loopback.Plugin().Handler(), // is also installed as "loopback", for containerd 1.x
	}
}
