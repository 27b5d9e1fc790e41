package gc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/conntrack"
	"github.com/cnikit/cnikit/internal/test/rig"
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

// newFullRange takes further keys for the list and for its plugin, each followed by a comma.
func newFullRange(t *testing.T, mainPlugin, listKeys string, pluginKeys ...string) fullRange {
	dir := t.TempDir()
	files := conflist.Settings{Network: "pods", Dir: dir, Name: "10-pods.conflist"}
	content := fmt.Sprintf(`{"cniVersion": "1.0.0", "name": "pods", %s "plugins": [
		{"type": %q, %s "ipam": {"type": "cnikit-ipam", "subnet": "10.209.1.0/30", "dataDir": %q}}]}`,
		listKeys, mainPlugin, strings.Join(pluginKeys, ""), dir)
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
		"cnikit-bridge": true, "cnikit-ptp": true, "cnikit-portmap-bridge": true, "cnikit-portmap-ptp": true,
		"bridge": false, "macvlan": false, "other-ptp": false,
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
	r := newFullRange(t, "cnikit-bridge", "") // isolated, so that the machine's conntrack is left alone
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

func TestTheConnectionsOfADeadPodEndWithItsLease(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		plugin, keys   string
		alive, renewed bool
		flushed        bool
	}{
		"ptp":                 {plugin: "cnikit-ptp", flushed: true},
		"gateway":             {plugin: "cnikit-bridge", keys: `"isGateway": true,`, flushed: true},
		"default gateway":     {plugin: "cnikit-bridge", keys: `"isDefaultGateway": true,`, flushed: true},
		"masquerade":          {plugin: "cnikit-bridge", keys: `"ipMasq": true,`, flushed: true},
		"isolated":            {plugin: "cnikit-bridge"},
		"renewed":             {plugin: "cnikit-ptp", renewed: true},
		"another routed pod":  {plugin: "cnikit-ptp", alive: true},
		"another bridged pod": {plugin: "cnikit-bridge", keys: `"isGateway": true,`, alive: true},
	} {
		t.Run(name, func(t *testing.T) {
			node, bridge := rig.NewHost(t), ""
			node.Exec("table ip t { chain c { type filter hook output priority 0; ct state new; }; }", "nft", "-f", "-")
			if c.plugin == "cnikit-bridge" {
				bridge = node.Bridge("cni0", "10.209.1.1/30").Attrs().Name
			}
			pod := node.Pod("veth0", bridge, "10.209.1.2/30")
			node.Reach(pod.Addrs...)
			if !c.alive {
				require.NoError(t, node.Conn.DelLink(pod.Port))
			}
			require.True(t, tracks(t, node, pod.Addrs[0]))

			r := newFullRange(t, c.plugin, "", c.keys)
			file, _ := r.readConflist()
			leases, err := readLeases(t.Context(), file)
			require.NoError(t, err)
			if c.renewed {
				r.add()
			}

			node.In(func() error {
				_, err := r.release(t.Context(), file, leases)
				return err
			})
			assert.Equal(t, !c.flushed, tracks(t, node, pod.Addrs[0]))
		})
	}
}

// tracks reports whether the node has a conntrack entry for a connection to addr.
func tracks(t *testing.T, node *rig.Host, addr netip.Addr) (found bool) {
	require.NoError(t, conntrack.Delete(node.NS, func(f conntrack.Flow) bool {
		found = found || f.To.Addr() == addr
		return false
	}))
	return found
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
