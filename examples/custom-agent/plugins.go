package main

import (
	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/loopback"
	"github.com/cnikit/cnikit/cni/portmap"
	"github.com/cnikit/cnikit/cni/ptp"
	"github.com/cnikit/cnikit/cni/remote"
	ipamplugin "github.com/cnikit/cnikit/ipam/plugin"
	"github.com/cnikit/cnikit/overlay/policy/guard"
)

// plugins returns the CNI plugins. The agent installs this executable under their names, and chains the first three.
// To attach pods in your own way, replace the first, or set a Conflist.Template.
func plugins() cni.Builtin {
	// IPs come from the node's Pod CIDRs, or from the agent if it runs with -serve=ipam.
	ipam := remote.Client{}.IPAMOr(ipamplugin.Plugin().Handler())
	attach := ptp.Plugin()
	attach.Delegates = cni.Executors{cni.Builtin{ipamplugin.Type: ipam}, cni.Exec{}}

	return cni.Builtin{
		name + "-ptp":      attach.Handler(),            // gives each pod a veth pair and a route
		name + "-notices":  guard.Notices(),             // holds a pod back until its policies are in force
		name + "-portmap":  portmap.Plugin().Handler(),  // opens host ports
		name + "-loopback": loopback.Plugin().Handler(), // is also installed as "loopback", for containerd 1.x
	}
}
