package cri_test

import (
	"context"
	"fmt"

	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/cri"
)

// The flag replaces the socket of the program.
func Example() {
	config := agent.Config{Features: []agent.Feature{cri.Feature("/run/containerd/containerd.sock")}} // and a backend
	fmt.Println(agent.Run(context.Background(), config, "-cri-socket=tcp://runtime"))
	// Output: -cri-socket="tcp://runtime": is not an absolute path; start it with a slash
}
