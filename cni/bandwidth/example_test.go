package bandwidth_test

import (
	"context"
	"fmt"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/bandwidth"
)

// A program calls cni.Main(bandwidth.Handler()). Here a STATUS checks a configuration.
func ExampleHandler() {
	_, err := bandwidth.Handler().Handle(context.Background(), cni.Invocation{
		Command: cni.CommandStatus,
		Config:  []byte(`{"cniVersion": "1.1.0", "name": "pods", "type": "bandwidth", "egressBurst": 800000}`),
	})
	fmt.Println(err)
	// Output: invalid configuration: egressBurst=800000: needs a rate; set egressRate
}
