package repair_test

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"os/signal"

	"github.com/cnikit/cnikit/cni/install"
	"github.com/cnikit/cnikit/cni/repair"
	"github.com/cnikit/cnikit/reconcile"
)

// A node agent repairs the bridge and its pods' links until it is interrupted.
func Example() {
	podCIDRs := []netip.Prefix{netip.MustParsePrefix("10.1.2.0/24")}
	network := install.Network{Name: "pods", Bridge: "cni0", Subnets: []install.Subnet{{Prefix: podCIDRs[0]}}}
	conflist, err := install.Conflist(network)
	if err != nil {
		panic(err)
	}
	keeper := repair.NewKeeper(repair.Config{Network: network.Name, Bridge: network.Bridge})
	engine, err := reconcile.New(reconcile.Options{Targets: keeper.Targets()})
	if err != nil {
		panic(err)
	}
	keeper.SetPodCIDRs(podCIDRs, engine.Trigger)
	keeper.SetConflist(conflist, podCIDRs)

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	go func() {
		if err := keeper.Watch(ctx, engine.Trigger); err != nil {
			fmt.Println(err)
			stop()
		}
	}()
	if err := engine.Run(ctx); err != nil {
		fmt.Println(err)
	}
}
