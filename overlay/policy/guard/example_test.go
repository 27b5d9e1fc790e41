package guard_test

import (
	"fmt"

	"github.com/cnikit/cnikit/overlay/policy/guard"
)

// The table shows which addresses each pod may use.
func ExampleGuard_Table() {
	fmt.Println("nft list table bridge", guard.Guard{Network: "pods"}.Table())
	// Output: nft list table bridge cnikit_sources_pods
}
