package filter_test

import (
	"fmt"

	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// Use the result in place of the backend, in overlay.Run or in an engine.
func ExampleNew() {
	tunnel, err := vxlan.New(vxlan.Config{})
	if err != nil {
		fmt.Println(err)
		return
	}
	backend, err := filter.New(tunnel, filter.Config{Network: "cnikit"})
	if err != nil {
		fmt.Println(err)
		return
	}
	for _, target := range backend.Targets()[:4] {
		fmt.Println(target.Name())
	}
	// Output:
	// filter addresses
	// filter rules
	// filter forward
	// vxlan device
}
