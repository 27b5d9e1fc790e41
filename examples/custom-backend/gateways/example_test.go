package gateways_test

import (
	"fmt"

	"github.com/cnikit/cnikit/examples/custom-backend/gateways"
	"github.com/cnikit/cnikit/overlay"
)

func ExampleNew() {
	backend := gateways.New()
	fmt.Println(backend.Name(), backend.Overhead(), backend.Describe().Packets == overlay.Packets{})
	// Output: gateways 0 true
}
