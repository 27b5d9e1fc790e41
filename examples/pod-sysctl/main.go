// Command pod-sysctl is a chained CNI plugin that sets network sysctls in each new pod. It is also its own installer,
// which pod-sysctl.yaml runs on each node.
package main

import (
	"context"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/dropin"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

func main() { dropin.Main(plugin().Type, plugin().Handler()) }

func plugin() cni.Plugin[config] {
	return cni.Plugin[config]{
		Type: "pod-sysctl", Add: add, Check: check, Status: cni.Ready[config],
		Del: cni.NoState[config], GC: cni.NoState[config], // the sysctls disappear with the pod
	}
}

// If you let add create links, routes or rules, also write a Del that removes them, even inside the pod.
func add(_ context.Context, r *cni.Request[config]) (*cni.Result, error) {
	result, err := r.RequirePrevResult()
	if err != nil {
		return nil, err
	}
	return result, ifconfig.InContainer(r, func(pod *netif.Namespace, _ netif.Interface) error {
		return r.Config.apply(pod) // a failed ADD restores the old values
	})
}

func check(_ context.Context, r *cni.Request[config]) error {
	return ifconfig.InContainer(r, func(pod *netif.Namespace, _ netif.Interface) error {
		return r.Config.verify(pod)
	})
}
