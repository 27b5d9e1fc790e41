package rules_test

import (
	"fmt"

	"github.com/cnikit/cnikit/cni/rules"
	"github.com/cnikit/cnikit/reconcile"
)

func Example() {
	// The conflist has {"type": "cnikit-portmap", "rulesDir": "/run/pods/rules", …}.
	keeper, err := rules.NewKeeper(rules.Config{Network: "pods", Bridge: "cni0", Dir: "/run/pods/rules"})
	if err != nil {
		fmt.Println(err)
		return
	}
	engine, err := reconcile.New(reconcile.Options{Targets: []reconcile.Target{keeper.Target()}})
	if err != nil {
		fmt.Println(err)
		return
	}
	// A node agent now runs engine.Run(ctx) and keeper.Watch(ctx, engine.Trigger).
	fmt.Println(engine.Status().Targets[0].Name)
	// Output: rules of plugins
}
