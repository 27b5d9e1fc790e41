package repair_test

import (
	"fmt"
	"net/netip"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/repair"
	"github.com/cnikit/cnikit/reconcile"
)

func Example() {
	podCIDRs := []netip.Prefix{netip.MustParsePrefix("10.1.2.0/24")}
	network := install.Network{Name: "pods", Bridge: "cni0", Subnets: []install.Subnet{{Prefix: podCIDRs[0]}}}
	conflist, err := install.Conflist(network)
	if err != nil {
		fmt.Println(err)
		return
	}
	keeper := repair.NewKeeper(repair.Config{Network: network.Name, Bridge: network.Bridge})
	engine, err := reconcile.New(reconcile.Options{Targets: keeper.Targets()})
	if err != nil {
		fmt.Println(err)
		return
	}
	keeper.SetPodCIDRs(podCIDRs, engine.Trigger)
	keeper.SetConflist(conflist, podCIDRs)
	// A node agent now runs engine.Run(ctx) and keeper.Watch(ctx, engine.Trigger).
	for _, target := range keeper.Targets() {
		fmt.Println(target.Name())
	}
	// Output:
	// bridge addresses
	// bridge
	// MTU of pods
	// links of pods
}
