package ifconfig_test

import (
	"context"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/ifconfig"
	"github.com/cnikit/cnikit/cni/netif"
)

// This plugin gives each container a link to its node, without addresses. For a plugin with IPAM and routes, see
// examples/point-to-point.
func ExampleCreatePair() {
	cni.Main(cable().Handler())
}

func cable() cni.Plugin[struct{}] {
	const name = "cable" // in the alias of the node's end, by which DEL and GC find it
	type request = cni.Request[struct{}]

	add := func(_ context.Context, r *request) (*cni.Result, error) {
		pair, err := ifconfig.CreatePair(r, name, netif.Veth{})
		if err != nil {
			return nil, err
		}
		defer pair.Close()

		// After any error from here on, the pair is deleted again.
		if err := pair.Node.On(pair.Host).SetUp(); err != nil {
			return nil, err
		}
		if err := pair.Pod.On(pair.Container).SetUp(); err != nil {
			return nil, err
		}

		result := &cni.Result{}
		ifconfig.Record(result, r.NetNS.Path, pair.Container, pair.Host)
		return cni.MergeResults(r.PrevResult, result), nil
	}

	return cni.Plugin[struct{}]{
		Type: name, Add: add, Check: cni.CheckWith[struct{}](netif.Verify), Status: cni.Ready[struct{}],
		Del: func(_ context.Context, r *request) error { return ifconfig.DeletePair(r, name) },
		GC:  func(_ context.Context, r *request) error { return ifconfig.DeleteStalePairs(r, name) },
	}
}
