package main

import (
	"context"
	"net/netip"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/overlay/overlaytest"
)

// Two nodes, and a node that joins later, reach each other through the tunnel.
func TestNodesOfTheFileReachEachOther(t *testing.T) {
	cnitest.Need(t, "vxlan")
	program, file := cnitest.Build(t, "."), filepath.Join(t.TempDir(), "nodes")
	write := func(text string) { // in one step, so that an agent does not read an empty list
		require.NoError(t, os.WriteFile(file+".new", []byte(text), 0o600))
		require.NoError(t, os.Rename(file+".new", file))
	}
	write("node1 192.0.2.1 10.1.1.0/24\n")

	nodes := overlaytest.Nodes(t, 2, program) // only as machines: the program does not have the commands of overlay/agent
	for _, n := range nodes {
		agent := n.Namespace.Command(context.WithoutCancel(t.Context()), program, n.Name, file)
		agent.Stderr = t.Output()
		require.NoError(t, agent.Start())
		t.Cleanup(func() {
			_ = agent.Process.Signal(syscall.SIGTERM)
			require.NoError(t, agent.Wait())
		})
	}
	write("node1 192.0.2.1 10.1.1.0/24\nnode2 192.0.2.2 10.1.2.0/24\n")
	require.Eventually(t, func() bool { // the tunnel address of a node is the network address of its pods
		_, err := nodes[0].Namespace.Ping(t.Context(), cnitest.Ping{To: netip.MustParseAddr("10.1.2.0")})
		return err == nil
	}, time.Minute, 100*time.Millisecond)
}

func TestMistakesInTheFileAreNamed(t *testing.T) {
	cnitest.Need(t, "vxlan")
	const local = "node1 192.0.2.1 10.1.1.0/24\n"
	program := cnitest.Build(t, ".")

	for mistake, text := range map[string]string{
		`"node2 192.0.2.2\n"`: local + "node2 192.0.2.2\n",
		`"192.0.2.x"`:         local + "\nnode2 192.0.2.x 10.1.2.0/24\n",
		`"\ufeffnode1"`:       "\ufeff" + local,
	} {
		file := filepath.Join(t.TempDir(), "nodes")
		require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
		stderr, err := os.Create(file + ".log")
		require.NoError(t, err)

		ctx, stop := context.WithCancel(t.Context())
		agent := overlaytest.Nodes(t, 1, program)[0].Namespace.Command(ctx, program, "node1", file)
		agent.Stderr = stderr
		require.NoError(t, agent.Start())

		assert.EventuallyWithT(t, func(c *assert.CollectT) {
			printed, _ := os.ReadFile(stderr.Name())
			assert.Contains(c, string(printed), mistake)
		}, time.Minute, 20*time.Millisecond)

		stop()
		_ = agent.Wait() // it was killed, or has refused the file
		require.NoError(t, stderr.Close())
	}
}
