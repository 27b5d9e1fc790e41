package server_test

import (
	"context"
	"fmt"
	"net/netip"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/cni/remote"
	"github.com/cnikit/cnikit/cni/remote/server"
	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/plugin"
)

func TestGCKeepsTheLeasesOfAnotherNetwork(t *testing.T) {
	store := ipam.NewMemory(ipam.MemoryOptions{})
	pool, err := ipam.NewPool(store, ipam.PoolOptions{}, ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.1.0.0/24")}})
	require.NoError(t, err)

	agent := server.Server{
		Socket: filepath.Join(testenv.RunDir(t), "agent", "sock"), IPAM: plugin.New("agent", pool).Handler(),
	}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error)
	go func() { ended <- agent.Run(ctx) }()
	defer func() {
		stop()
		require.NoError(t, <-ended)
	}()

	call := func(command cni.Command, network string) {
		_, err := remote.Client{Socket: agent.Socket, Wait: time.Minute}.IPAM().Handle(ctx, cni.Invocation{
			Command: command, ContainerID: "in-" + network, IfName: "eth0", NetNS: "/run/netns/pod",
			Config: fmt.Appendf(nil, `{"cniVersion": "1.1.0", "name": %q, "cni.dev/valid-attachments": []}`, network),
		})
		require.NoError(t, err)
	}
	call(cni.CommandAdd, "blue")
	call(cni.CommandAdd, "red")
	call(cni.CommandGC, "blue")
	require.Equal(t, "10.1.0.3 in-red/eth0\n", store.String())
}
