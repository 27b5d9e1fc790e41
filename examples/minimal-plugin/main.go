// Command minimal-plugin is a whole CNI plugin: it runs after a plugin that makes the container's
// interface, and adds name servers to the result.
package main

import (
	"context"

	"github.com/cnikit/cnikit/cni"
)

type config struct {
	DNS cni.DNS `json:"dns"`
}

func main() { cni.Main(plugin().Handler()) }

func plugin() cni.Plugin[config] {
	return cni.Plugin[config]{
		Type: "minimal-plugin", Add: add, Status: cni.Ready[config],
		Del: cni.NoState[config], Check: cni.NoState[config], GC: cni.NoState[config],
	}
}

func add(_ context.Context, r *cni.Request[config]) (*cni.Result, error) {
	result, err := r.RequirePrevResult()
	if err != nil {
		return nil, err
	}
	result.DNS = r.Config.DNS.Join(result.DNS)
	return result, nil
}
