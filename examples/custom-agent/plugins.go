package main

import (
	"context"
	"encoding/json"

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
	attach := ptp.Plugin()
	attach.Delegates = cni.Executors{cni.Builtin{ipamplugin.Type: addresses{}}, cni.Exec{}}
	return cni.Builtin{
		name + "-ptp":      attach.Handler(),            // gives each pod a veth pair and a route
		name + "-notices":  guard.Notices(),             // holds a pod back until its policies are in force
		name + "-portmap":  portmap.Plugin().Handler(),  // opens host ports
		name + "-loopback": loopback.Plugin().Handler(), // is also installed as "loopback", for containerd 1.x
	}
}

// addresses is the IPAM plugin. It assigns IPs from the node's Pod CIDRs, or asks an agent that has -serve=ipam.
type addresses struct{}

// Handle implements [cni.Handler].
func (addresses) Handle(ctx context.Context, inv cni.Invocation) ([]byte, error) {
	var config struct{ IPAM struct{ Remote bool } }
	if json.Unmarshal(inv.Config, &config) == nil && config.IPAM.Remote {
		return remote.Client{}.IPAM().Handle(ctx, inv)
	}
	return ipamplugin.Plugin().Handler().Handle(ctx, inv)
}
