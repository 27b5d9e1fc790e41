package server_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/plugin"
)

// This agent assigns the addresses of its pool and prints each new pod.
func Example() {
	dir, _ := os.MkdirTemp("", "agent")
	defer os.RemoveAll(dir)
	podCIDR, _ := ipam.ParseRange("10.1.0.0/24", "", "", "")
	pool, _ := ipam.NewPool(ipam.NewMemory(ipam.MemoryOptions{}), ipam.PoolOptions{}, ipam.RangeSet{podCIDR})

	agent := server.Server{
		Socket: filepath.Join(dir, "agent.sock"),
		IPAM:   plugin.New("agent", pool).Handler(),
		Notices: &server.Notices{
			Dir: filepath.Join(dir, "attachments"),
			Added: func(_ context.Context, a server.Attachment) error {
				fmt.Println(a.PodName, a.NetNS, a.Addresses)
				return nil
			},
		},
	}
	ctx, stop := context.WithCancel(context.Background())
	ended := make(chan error)
	go func() { ended <- agent.Run(ctx) }()

	// A plugin, usually in another process, gets an address and reports the attachment.
	client := remote.Client{Socket: agent.Socket, Wait: time.Minute}
	_, err := cni.Chain(client.IPAM(), client.Notices()).Handle(ctx, cni.Invocation{
		Command: cni.CommandAdd, ContainerID: "4f1c", IfName: "eth0", NetNS: "/run/netns/4f1c", Args: "K8S_POD_NAME=web",
		Config: []byte(`{"cniVersion": "1.1.0", "name": "pods", "type": "example"}`),
	})
	stop()
	fmt.Println(err, <-ended)
	// Output:
	// web /run/netns/4f1c [10.1.0.2/24]
	// <nil> <nil>
}
