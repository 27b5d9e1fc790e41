package main

import (
	"context"
	"strconv"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

// retriesConfig is the plugin's entry in the conflist.
type retriesConfig struct {
	Retries int `json:"retries"` // This is the value for net.ipv4.tcp_retries2.
}

// retriesPlugin keeps no state, because the sysctl disappears with the pod.
func retriesPlugin() cni.Plugin[retriesConfig] {
	return cni.Plugin[retriesConfig]{
		Type: name + "-retries", Add: limitRetries, Status: cni.Ready[retriesConfig],
		Del: cni.NoState[retriesConfig], Check: cni.NoState[retriesConfig], GC: cni.NoState[retriesConfig],
	}
}

func limitRetries(_ context.Context, r *cni.Request[retriesConfig]) (*cni.Result, error) {
	result, err := r.RequirePrevResult()
	if err != nil || r.Pod().Annotations[annotation] == "" {
		return result, err
	}

	return result, ifconfig.InContainer(r, func(pod *netif.Namespace, _ netif.Interface) error {
		_, err := pod.SetSysctl("net.ipv4.tcp_retries2", strconv.Itoa(r.Config.Retries))
		return err
	})
}
