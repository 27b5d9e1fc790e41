package guard_test

import (
	"fmt"

	"github.com/cnikit/cnikit/overlay/policy/guard"
)

// The table shows which addresses each pod may use.
func ExampleGuard_Table() {
	g := guard.Guard{Network: "pods"}
	fmt.Println("nft list table bridge", g.Table())
	// Output: nft list table bridge cnikit_sources_pods
}
