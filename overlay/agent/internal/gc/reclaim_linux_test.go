package gc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/ipam"
	"github.com/cnikit/cnikit/ipam/hostlocal"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
)

// A fullRange is a network whose only IP has an old lease.
type fullRange struct {
	*Reclaimer
	lease string // its path
	add   func() // repeats the allocation
}

func newFullRange(t *testing.T, mainPlugin, listKeys string) fullRange {
	dir := t.TempDir()
	files := conflist.Settings{Network: "pods", Dir: dir, Name: "10-pods.conflist"}
	content := fmt.Sprintf(`{"cniVersion": "1.0.0", "name": "pods", %s "plugins": [
		{"type": %q, "ipam": {"type": "cnikit-ipam", "subnet": "10.209.1.0/30", "dataDir": %q}}]}`, listKeys, mainPlugin, dir)
	require.NoError(t, os.WriteFile(files.Path(), []byte(content), 0o600))

	ranges := ipam.RangeSet{{Subnet: netip.MustParsePrefix("10.209.1.0/30")}}
	pool, err := hostlocal.NewPool(dir, "pods", ipam.PoolOptions{}, ranges)
	require.NoError(t, err)
	r := fullRange{
		Reclaimer: &Reclaimer{Settings: Settings{DataDir: dir}, Files: files, Log: slog.New(slog.DiscardHandler)},
		lease:     filepath.Join(dir, "pods", "10.209.1.2"),
		add: func() {
			_, err := pool.Allocate(t.Context(), ipam.Owner{ContainerID: "web", IfName: "eth0"}, ipam.Options{})
			require.NoError(t, err)
		},
	}

	r.add()
	require.NoError(t, os.Chtimes(r.lease, time.Time{}, time.Now().Add(-time.Hour)))
	return r
}

func TestOnlyAFullRangeOfOurPluginsIsReclaimed(t *testing.T) {
	for plugin, want := range map[string]bool{
		"cnikit-bridge": true, "cnikit-ptp": true, "bridge": false, "macvlan": false, "other-ptp": false,
	} {
		assert.Equal(t, want, newFullRange(t, plugin, "").Needed(t.Context()), plugin)
	}
	assert.False(t, newFullRange(t, "cnikit-ptp", `"disableGC": true,`).Needed(t.Context()))

	r := newFullRange(t, "cnikit-ptp", "")
	require.NoError(t, os.Remove(r.lease))
	assert.False(t, r.Needed(t.Context()))
}

// A runtime may start a dead container again under its old ID, and the ADD then takes over the old lease.
func TestALeaseStaysIfAnADDTakesItOver(t *testing.T) {
	r := newFullRange(t, "cnikit-ptp", "")
	file, _ := r.readConflist()
	release := func(meanwhile func()) int {
		leases, err := readLeases(t.Context(), file)
		require.NoError(t, err)
		meanwhile()

		freed, err := r.release(t.Context(), file, leases)
		require.NoError(t, err)
		return freed
	}

	require.Zero(t, release(r.add))
	require.FileExists(t, r.lease)

	require.Equal(t, 1, release(func() {}))
	require.NoFileExists(t, r.lease)
}

func TestTheRuntimesListKeepsLeases(t *testing.T) {
	r := newFullRange(t, "cnikit-ptp", "")
	file, _ := r.readConflist()

	r.Settings.Sandboxes = func(context.Context) (map[string]bool, error) { return map[string]bool{"web": false}, nil }
	dead, err := r.findDead(t.Context(), file)
	require.NoError(t, err)
	assert.Empty(t, dead)

	down := errors.New("the runtime is down")
	r.Settings.Sandboxes = func(context.Context) (map[string]bool, error) { return nil, down }
	dead, err = r.findDead(t.Context(), file)
	require.ErrorIs(t, err, down)
	assert.Empty(t, dead)
}
