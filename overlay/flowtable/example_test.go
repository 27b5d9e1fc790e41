package flowtable_test

import (
	"fmt"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/flowtable"
	"github.com/cnikit/cnikit/reconcile"
)

// The keeper joins the engine of a backend. It changes the host only while the engine runs.
func Example() {
	keeper, err := flowtable.New(flowtable.Config{Network: "pods", Backend: overlay.Description{Device: "vxlan0"}})
	if err != nil {
		fmt.Println(err)
		return
	}
	engine, err := reconcile.New(reconcile.Options{Targets: []reconcile.Target{keeper.Target()}})
	if err != nil {
		fmt.Println(err)
		return
	}
	target := engine.Status().Targets[0]
	fmt.Println(target.Name, "has a topology:", target.Synced)
	// Output: flowtable has a topology: false
}
