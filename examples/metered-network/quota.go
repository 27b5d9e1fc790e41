package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"

	"github.com/cilium/ebpf"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/netif"
)

const annotation = "example.com/quota-bytes"

// quotaConfig is the plugin's entry in the conflist.
type quotaConfig struct {
	Map string `json:"map"` // the path of the pinned quotas, on the node
}

// quotaPlugin keeps no state of its own: the agent deletes a pod's quota together with its counter.
func quotaPlugin() cni.Plugin[quotaConfig] {
	return cni.Plugin[quotaConfig]{
		Type: name + "-quota", Add: addQuota, Status: cni.Ready[quotaConfig],
		Del: cni.NoState[quotaConfig], Check: cni.NoState[quotaConfig], GC: cni.NoState[quotaConfig],
	}
}

func addQuota(_ context.Context, r *cni.Request[quotaConfig]) (*cni.Result, error) {
	result, err := r.RequirePrevResult()
	text, limited := r.Pod().Annotations[annotation]
	if err != nil || !limited {
		return result, err
	}

	quota, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		return nil, fmt.Errorf("the annotation %s is %q; use a number of bytes", annotation, text)
	}
	link, err := net.InterfaceByName(netif.HostName(r.ContainerID, r.IfName))
	if err != nil {
		return nil, err
	}

	quotas, err := ebpf.LoadPinnedMap(r.Config.Map, nil)
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", r.Config.Map, err)
	}
	return result, errors.Join(quotas.Put(uint32(link.Index), quota), quotas.Close())
}
