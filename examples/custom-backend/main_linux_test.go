package main

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/file"
)

func TestRoutesFollowTheFileAndAreRepaired(t *testing.T) {
	cnitest.Need(t, "veth", "bridge")
	program, path := cnitest.Build(t, "."), filepath.Join(t.TempDir(), "nodes")
	ip := func(ns *cnitest.Namespace, format string, args ...any) string {
		out, err := ns.Command(t.Context(), cnitest.Tool(t, "ip"),
			strings.Fields(fmt.Sprintf(format, args...))...).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	a, b := newNamespace(t), newNamespace(t)
	underlay, err := cnitest.NewUnderlay(newNamespace(t), 1500)
	require.NoError(t, err)
	var nodes []overlay.Node
	for i, ns := range []*cnitest.Namespace{a, b} {
		n := fmt.Sprint(i + 1)
		require.NoError(t, underlay.Join(t.Context(), ns, "eth0", netip.MustParsePrefix("192.0.2."+n+"/24")))
		ip(ns, "addr add 2001:db8::%s/64 dev eth0 nodad", n)
		nodes = append(nodes, overlay.Node{
			Name: n, UID: n, Addresses: []string{"192.0.2." + n, "2001:db8::" + n},
			PodCIDRs: []string{"10.1." + n + ".0/24", "fd00:" + n + "::/64"},
		})
	}
	ip(a, "route add 198.51.100.0/24 via 192.0.2.2")
	before := ip(a, "route")
	forwarding := []string{"/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding"}
	for _, setting := range forwarding {
		require.NoError(t, a.Do(func() error { return os.WriteFile(setting, []byte("0"), 0) }))
	}
	require.NoError(t, file.Write(path, nodes))
	agent := a.Command(context.WithoutCancel(t.Context()), program, "1", path)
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
	reach("fd00:2::7")
	settings, err := a.Command(t.Context(), "cat", forwarding...).Output()
	require.NoError(t, err)
	require.Equal(t, "1\n1\n", string(settings), "forwarding")
	ip(a, "route del 10.1.2.0/24")
	reach("10.1.2.8")
	nodes[1].PodCIDRs[0] = "10.1.3.0/24"
	require.NoError(t, file.Write(path, nodes))
	reach("10.1.3.7")

	require.NoError(t, agent.Process.Signal(syscall.SIGTERM))
	require.NoError(t, agent.Wait())
	require.NoError(t, a.Command(t.Context(), program, "cleanup").Run())
	require.Equal(t, before, ip(a, "route"))
}

func newNamespace(t *testing.T) *cnitest.Namespace {
	t.Helper()
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	return ns
}
