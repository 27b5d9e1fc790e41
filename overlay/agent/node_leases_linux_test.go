package agent_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// lockLeases holds the lock of the leases, as a plugin does that hangs.
func (h *host) lockLeases(t *testing.T) (unlock func()) {
	path := h.path("leases", "cnikit", "lock")
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o755))
	f, err := os.Create(path)
	require.NoError(t, err)
	t.Cleanup(func() { _ = f.Close() })
	require.NoError(t, unix.Flock(int(f.Fd()), unix.LOCK_EX))
	return func() { require.NoError(t, unix.Flock(int(f.Fd()), unix.LOCK_UN)) }
}

func TestAnAgentFollowsTheNodesWhileTheLeasesAreLocked(t *testing.T) {
	long(t)
	h := newHost(t, nodeA())
	h.start(t)
	h.awaitStatus(t, isSettled)
	h.stop(t)

	h.lockLeases(t)
	h.publish(t, nodeA(), nodeB())
	h.start(t)
	h.awaitRoutes(t, routes{present: nodeB().PodCIDRs})

	h.publish(t, nodeA())
	h.awaitRoutes(t, routes{absent: nodeB().PodCIDRs})
}
