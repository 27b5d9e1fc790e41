package rules_test

import (
	"context"
	"fmt"
	"os"
	"os/signal"

	"github.com/cnikit/cnikit/cni/rules"
	"github.com/cnikit/cnikit/reconcile"
)

// A node agent restores host ports and masquerading after each firewall reload, until it is interrupted.
func Example() {
	// The conflist has {"type": "cnikit-portmap", "rulesDir": "/run/pods/rules", …}.
	keeper, err := rules.NewKeeper(rules.Config{Network: "pods", Bridge: "cni0", Dir: "/run/pods/rules"})
	if err != nil {
		panic(err)
	}
	engine, err := reconcile.New(reconcile.Options{Targets: []reconcile.Target{keeper.Target()}})
	if err != nil {
		panic(err)
	}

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
