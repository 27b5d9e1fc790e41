package rules_test

import (
	"context"
	"log"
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
		log.Fatal(err)
	}
	engine, err := reconcile.New(reconcile.Options{Targets: []reconcile.Target{keeper.Target()}})
	if err != nil {
		log.Fatal(err)
	}

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	go func() {
		if err := keeper.Watch(ctx, engine.Trigger); err != nil {
			log.Print(err)
			stop()
		}
	}()
	if err := engine.Run(ctx); err != nil {
		log.Print(err)
	}
}
