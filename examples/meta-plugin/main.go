// Command meta-plugin is a CNI plugin that attaches a container to several networks by delegation
// to other executables:
//
//	{"type": "meta-plugin", "networks": [
//	  {"name": "front", "type": "cnikit-bridge", "bridge": "br0", "ipam": {…}},
//	  {"name": "back", "type": "macvlan", "master": "eth1"}]}
//
// The first network gets the interface name of the request, the other networks get net1, net2 and
// so on. The runtime gets one result. CHECK, DEL and GC reach each delegate with its own part.
package main

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/cnikit/cnikit/cni"
)

func main() {
	cni.Main(cni.Plugin[config]{
		Type:   "meta-plugin",
		About:  "CNI plugin that attaches a container to several networks",
		Add:    func(ctx context.Context, r *request) (*cni.Result, error) { return networks(r).Add(ctx) },
		Del:    func(ctx context.Context, r *request) error { return networks(r).Del(ctx) },
		Check:  func(ctx context.Context, r *request) error { return networks(r).Check(ctx) },
		Status: func(ctx context.Context, r *request) error { return networks(r).Status(ctx) },
		GC:     func(ctx context.Context, r *request) error { return networks(r).GC(ctx) },
	}.Handler())
}

type request = cni.Request[config]

type config struct {
	Networks []json.RawMessage `json:"networks"` // plugin objects
}

// Validate runs before ADD, CHECK and STATUS.
func (c config) Validate() error {
	if len(c.Networks) == 0 {
		return &cni.FieldError{Key: "networks", Value: c.Networks, Reason: "is empty", Fix: "list at least one network"}
	}
	return nil
}

// networks returns the delegates of a request, in the order of the configuration.
func networks(r *request) (all cni.Delegates) {
	for i, network := range r.Config.Networks {
		o := cni.DelegateOptions{Config: network} // uses the interface name of the request
		if i > 0 {
			o.IfName = fmt.Sprint("net", i)
		}
		all = append(all, r.DelegateWith("", o))
	}
	return all
}
