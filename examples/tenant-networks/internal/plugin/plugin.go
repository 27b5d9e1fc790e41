// Package plugin is the CNI plugin of tenant-networks. It asks the node agent for the bridge of a pod's segment, and
// leaves the rest to the SDK's bridge plugin.
package plugin

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bridge"
	"github.com/cnikit/cnikit/cni/remote"
	ipam "github.com/cnikit/cnikit/ipam/plugin"
)

// Name is the plugin's type, and the name of the agent.
const Name = "tenant-networks"

// FindBridge asks the agent for the bridge that a pod may join.
const FindBridge remote.Query[Question, string] = "bridge"

// A Question says which segment a pod wants to join.
type Question struct {
	Namespace string // The runtime sets the pod's namespace, so a tenant cannot choose it.
	VNI       int
}

type request = cni.Request[Config]

// New returns the plugin. The IPAM plugin cnikit-ipam is built in, and any other is executed.
func New() cni.Plugin[Config] {
	ports := bridge.Plugin()
	ports.Delegates = cni.Executors{cni.Builtin{ipam.Type: ipam.Plugin().Handler()}, cni.Exec{}}

	// Only ADD needs the bridge's name, so pods can be checked and deleted while the agent is down.
	return cni.Plugin[Config]{
		Type:      Name,
		About:     "CNI plugin that attaches pods to the layer 2 networks of their namespace",
		Delegates: cni.Builtin{"bridge": ports.Handler()},
		Add:       add,
		Status:    status,
		Del:       func(ctx context.Context, r *request) error { return delegate(r, "").Del(ctx) },
		Check:     func(ctx context.Context, r *request) error { return delegate(r, "").Check(ctx) },
		GC:        func(ctx context.Context, r *request) error { return delegate(r, "").GC(ctx) },
	}
}

func add(ctx context.Context, r *request) (*cni.Result, error) {
	question := Question{Namespace: r.Pod().Namespace, VNI: r.Config.VNI}
	bridgeName, err := FindBridge.Ask(ctx, remote.For(Name), r.Command, question)
	if err != nil {
		return nil, err
	}
	return delegate(r, bridgeName).Add(ctx)
}

func status(ctx context.Context, r *request) error {
	if err := remote.For(Name).Ready(ctx); err != nil {
		return err
	}
	return delegate(r, "").Status(ctx)
}

// delegate returns the bridge plugin with a configuration of our own, so that a tenant cannot pass it other keys.
func delegate(r *request, bridgeName string) *cni.Delegate {
	// Leases and GC go by the network's name. With our name it is never the pod network's, and with the VNI it differs
	// from those of all other running networks.
	network := fmt.Sprintf("%s.%d.%s", Name, r.Config.VNI, r.Network)

	config, _ := json.Marshal(struct { // All values came from JSON, so they encode.
		Name    string `json:"name"`
		Segment bool   `json:"segment"`
		Bridge  string `json:"bridge"`
		addressing
	}{Name: network, Segment: true, Bridge: bridgeName, addressing: r.Config.addressing})

	return r.DelegateWith("bridge", cni.DelegateOptions{Config: config, PrevResult: r.PrevResult})
}
