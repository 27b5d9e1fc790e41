package wireguard

import (
	"context"
	"net/netip"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/batch"
	"github.com/cnikit/cnikit/reconcile"
)

// A round that has passed the routes before the first topology must not write the guard, which would drop the packets
// of another backend until the next round.
func TestTheFirstTopologyDoesNotJoinARunningRound(t *testing.T) {
	dir := t.TempDir()
	b, err := New(Config{
		NetNS: filepath.Join(dir, "absent"), KeyFile: filepath.Join(dir, "key"), PodRanges: SampleRanges(),
	})
	require.NoError(t, err)
	self := overlay.Peer{
		Name: "a", Underlay: netip.MustParseAddr("192.0.2.1"), PodCIDRs: []netip.Prefix{netip.MustParsePrefix("10.1.1.0/24")},
	}
	store := batch.Store[string, string]{Read: func(context.Context) (map[string]string, error) {
		return nil, b.SetTopology(overlay.Topology{Self: &self})
	}}
	midway := batch.Table("midway", store, reconcile.TableOptions[string, string]{Phase: 2})
	midway.Replace(nil)

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var engine *reconcile.Engine
	waiting := map[string][]string{}
	engine, err = reconcile.New(reconcile.Options{Targets: append(b.Targets(), midway), OnRound: func(reconcile.Round) {
		for _, target := range engine.Status().Targets {
			waiting[target.Name] = target.Waiting
		}
		stop()
	}})
	require.NoError(t, err)
	require.NoError(t, engine.Run(ctx))
	for _, target := range []reconcile.Target{b.routes, b.blackholes, b.guard} {
		require.NotEmpty(t, waiting[target.Name()], target.Name())
	}
}
