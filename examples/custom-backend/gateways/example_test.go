package gateways_test

import (
	"fmt"

	"github.com/cnikit/cnikit/examples/custom-backend/gateways"
	"github.com/cnikit/cnikit/overlay"
)

func ExampleNew() {
	backend := gateways.New()
	description, described := overlay.Describe(backend)
	fmt.Println(backend.Name(), backend.Overhead(), described, description.Packets == overlay.Packets{})
	// Output: gateways 0 true true
}
