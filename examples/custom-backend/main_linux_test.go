package main

import (
	"context"
	"fmt"
	"net/netip"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

func TestRoutesFollowTheFileAndAreRepaired(t *testing.T) {
	cnitest.Need(t)
	program, path := cnitest.Build(t, "."), filepath.Join(t.TempDir(), "nodes")
	ip := func(ns *cnitest.Namespace, format string, args ...any) string {
		out, err := ns.Command(t.Context(), cnitest.Tool(t, "ip"),
			strings.Fields(fmt.Sprintf(format, args...))...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	machines := overlaytest.Nodes(t, 2, program) // the program does not have the commands that Start needs
	a, b := machines[0].Namespace, machines[1].Namespace
	nodes := []overlay.Node{machines[0].Node, machines[1].Node}
	ip(a, "route add 198.51.100.0/24 via 192.0.2.2")
	before := ip(a, "route")
	require.NoError(t, file.Write(path, nodes))
	agent := a.Command(context.WithoutCancel(t.Context()), program, nodes[0].Name, path)
	agent.Stderr = t.Output()
	require.NoError(t, agent.Start())
	t.Cleanup(func() { _ = agent.Process.Kill() })

	reach := func(pod string) {
		ip(b, "addr add %s dev lo", pod)
		require.Eventually(t, func() bool {
			_, err := a.Ping(t.Context(), cnitest.Ping{To: netip.MustParseAddr(pod)})
			return err == nil
		}, time.Minute, 50*time.Millisecond, pod)
	}
	reach("10.1.2.7")
	reach("fd00:1:2::7")
	forwarding := []string{"/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding"}
	settings, err := a.Command(t.Context(), "cat", forwarding...).Output()
	require.NoError(t, err)
	require.Equal(t, "1\n1\n", string(settings), "forwarding")
	ip(a, "route del 10.1.2.0/25")
	reach("10.1.2.8")
	nodes[1].PodCIDRs[0] = "10.1.3.0/24"
	require.NoError(t, file.Write(path, nodes))
	reach("10.1.3.7")

	require.NoError(t, agent.Process.Signal(syscall.SIGTERM))
	require.NoError(t, agent.Wait())
	_, err = machines[0].Run("cleanup")
	require.NoError(t, err)
	require.Equal(t, before, ip(a, "route"))
}
