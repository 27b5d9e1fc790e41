package loopback_test

import (
	"context"
	"fmt"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/loopback"
)

// The plugin does not depend on anything of the node, so STATUS always succeeds.
func ExamplePlugin() {
	_, err := loopback.Plugin().Handler().Handle(context.Background(), cni.Invocation{
		Command: cni.CommandStatus, Config: []byte(`{"cniVersion": "1.1.0", "name": "cni-loopback", "type": "loopback"}`),
	})
	fmt.Println(err)
	// Output: <nil>
}
