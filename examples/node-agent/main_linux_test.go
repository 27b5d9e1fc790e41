package main

import (
	"context"
	"net/netip"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// Two nodes, and a node that joins later, reach each other through the tunnel.
func TestNodesOfTheFileReachEachOther(t *testing.T) {
	cnitest.Need(t, "veth", "bridge", "vxlan")
	program, file := cnitest.Build(t, "."), filepath.Join(t.TempDir(), "nodes")
	write := func(text string) { // in one step, so that an agent does not read an empty list
		require.NoError(t, os.WriteFile(file+".new", []byte(text), 0o600))
		require.NoError(t, os.Rename(file+".new", file))
	}
	write("a 192.0.2.1 10.1.1.0/24\n")

	a, b := newNamespace(t), newNamespace(t)
	underlay, err := cnitest.NewUnderlay(newNamespace(t), 1500)
	require.NoError(t, err)
	for name, node := range map[string]*cnitest.Namespace{"a": a, "b": b} {
		addr := map[string]string{"a": "192.0.2.1/24", "b": "192.0.2.2/24"}[name]
		require.NoError(t, underlay.Join(t.Context(), node, "eth0", netip.MustParsePrefix(addr)))
		agent := node.Command(context.WithoutCancel(t.Context()), program, name, file)
		agent.Stderr = t.Output()
		require.NoError(t, agent.Start())
		t.Cleanup(func() {
			_ = agent.Process.Signal(syscall.SIGTERM)
			require.NoError(t, agent.Wait())
		})
	}
	write("a 192.0.2.1 10.1.1.0/24\nb 192.0.2.2 10.1.2.0/24\n")
	require.Eventually(t, func() bool { // the tunnel address of a node is the network address of its pods
		_, err := a.Ping(t.Context(), cnitest.Ping{To: netip.MustParseAddr("10.1.2.0")})
		return err == nil
	}, time.Minute, 100*time.Millisecond)
}

func newNamespace(t *testing.T) *cnitest.Namespace {
	t.Helper()
	ns, err := cnitest.NewNamespace()
	require.NoError(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	return ns
}
