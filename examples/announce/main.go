// Command announce is a complete CNI plugin that works inside the container's network namespace. Chain it after a
// plugin that assigns the container's IPs. It announces them, so that neighbors forget the previous owner's MAC.
package main

import (
	"context"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
)

// config is the plugin's entry in the network configuration.
type config struct {
	IPv4Only bool `json:"ipv4Only"`
}

func main() { cni.Main(plugin().Handler()) }

func plugin() cni.Plugin[config] {
	return cni.Plugin[config]{
		Type: "announce", Add: add,
		Del: cni.NoState[config], Check: cni.NoState[config], GC: cni.NoState[config], // nothing is left behind
		Status: cni.Ready[config],
	}
}

func add(_ context.Context, r *cni.Request[config]) (*cni.Result, error) {
	result, err := r.RequirePrevResult()
	if err != nil {
		return nil, err
	}

	pod, err := netif.Open(r.NetNS.Path)
	if err != nil {
		return nil, err
	}
	defer pod.Close()

	eth0 := pod.Named(r.IfName)
	addresses, err := eth0.Addresses()
	if err != nil {
		return nil, err
	}

	for _, a := range addresses {
		if r.Config.IPv4Only && a.Addr().Is6() {
			continue
		}
		if err := eth0.Announce(a.Addr()); err != nil {
			return nil, err
		}
	}

	return result, nil
}
