// Command minimal-plugin is a whole CNI plugin, with a handler for each command of the lifecycle. It is chained behind
// a plugin that makes the container's interface, and adds name servers to the result. To call it as a runtime does,
// in a clone on Linux:
//
//	unshare -rn sleep 600 & # a container's network namespace
//	echo '{"cniVersion": "1.1.0", "name": "lan", "prevResult": {}, "dns": {"nameservers": ["192.0.2.53"]}}' |
//		CNI_COMMAND=ADD CNI_CONTAINERID=c1 CNI_IFNAME=eth0 CNI_NETNS=/proc/$!/ns/net go run ./examples/minimal-plugin
//
// cni/example_test.go shows Chain with several plugins, and Undo when one of them fails.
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
