package cri_test

import (
	"github.com/cnikit/cnikit/overlay/agent"
	"github.com/cnikit/cnikit/overlay/agent/cri"
	"github.com/cnikit/cnikit/overlay/vxlan"
)

// This agent asks containerd for its pods. Operators can name another socket with -cri-socket.
func Example() {
	backend, err := vxlan.New(vxlan.Config{})
	if err != nil {
		panic(err)
	}
	agent.Main(agent.Config{
		Program:  "my-agent",
		Backend:  backend,
		Features: []agent.Feature{cri.Feature("/run/containerd/containerd.sock")},
	})
}
