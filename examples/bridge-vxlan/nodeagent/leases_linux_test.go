package nodeagent

import (
	"context"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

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
	t.Parallel()
	h := newHost(t)
	h.publish(t, nodeA())
	h.start(t)
	h.status(t, isCalm)
	h.end(t)
	h.lockLeases(t)
	h.publish(t, nodeA(), nodeB())
	h.start(t)
	h.routes(t, nodeB().PodCIDRs, nil)
	h.publish(t, nodeA())
	h.routes(t, nil, nodeB().PodCIDRs)
}

func TestTheWaitsForLockedLeasesAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*askTimeout)
		defer cancel()
		h := &host{dir: t.TempDir()}
		a := &agent{opts: options{network: "cnikit", bridge: "cni0", confDir: h.dir, conflist: "10.conflist", dataDir: h.path("leases")}}
		conflist, err := a.opts.render([]netip.Prefix{netip.MustParsePrefix("10.244.1.0/30")}, 1450)
		require.NoError(t, err)
		h.put(t, "10.conflist", string(conflist))
		h.put(t, "leases/cnikit/10.244.1.2", "pod\r\neth0")
		full := a.fullRanges(ctx)
		require.Len(t, full, 1)

		unlock, began := h.lockLeases(t), time.Now()
		require.NoError(t, os.Remove(h.path("leases/cnikit/10.244.1.2")))
		require.Equal(t, full, a.fullRanges(ctx), "the last warning stays")
		require.Less(t, time.Since(began), time.Second)

		require.ErrorContains(t, traces{}.addLeases(ctx, h.path("leases"), "cnikit"), "a plugin that hangs")
		require.NoError(t, ctx.Err())

		unlock()
		require.Empty(t, a.fullRanges(ctx))
	})
}
