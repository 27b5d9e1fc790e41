package netif_test

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/netif"
)

func TestWaitRunning(t *testing.T) {
	node, pod := newSpace(t), newSpace(t)
	plug(t, node, pod, "veth1")
	require.NoError(t, node.nl.SetDown(node.link(t, "veth1")))
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	err := node.Named("veth1").WaitRunning(ctx)
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.ErrorContains(t, err, "veth1")
	require.ErrorContains(t, node.Named("none").WaitRunning(t.Context()), "none")
}

// Older kernels call a new veth pair running before it can send. Parallel pairs delay the kernel's background work.
func TestFirstPacketPassesAfterWaitRunning(t *testing.T) {
	for i := range 20 {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			t.Parallel()
			node, pod := newSpace(t), newSpace(t)
			_, _, err := node.CreateVeth(netif.Veth{Name: "veth1", Peer: "eth0"}, pod.Namespace)
			require.NoError(t, err)
			require.NoError(t, pod.Named("eth0").AddAddresses(parse("10.1.0.2/24")...))
			require.NoError(t, node.Named("veth1").AddAddresses(parse("10.1.0.1/24")...))
			require.NoError(t, pod.Named("eth0").SetUp())
			require.NoError(t, node.Named("veth1").SetUp())
			require.NoError(t, pod.Named("eth0").WaitRunning(t.Context()))
			pod.ns.Broadcast(node.ns, "10.1.0.255")
		})
	}
}

func TestWaitAnswering(t *testing.T) {
	pod := newSpace(t)
	pod.addLink(t, "eth0")
	own := parse("10.1.0.2/24", "fd00::12:3456/64")
	require.NoError(t, pod.Named("eth0").AddAddresses(own...))
	require.NoError(t, pod.Named("eth0").WaitAnswering(t.Context(), own[0].Addr(), own[1].Addr()))
	var groups []byte
	require.NoError(t, pod.ns.Do(func() (err error) {
		groups, err = os.ReadFile("/proc/thread-self/net/igmp6")
		return err
	}))
	require.Regexp(t, `eth0\s+ff0200000000000000000001ff123456 `, string(groups))

	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	err := pod.Named("eth0").WaitAnswering(ctx, netip.MustParseAddr("fd00::65:4321"))
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.ErrorContains(t, err, "fd00::65:4321")
}
