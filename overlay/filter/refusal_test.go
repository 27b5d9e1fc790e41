package filter_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
	"github.com/cnikit/cnikit/overlay/routed"
	"github.com/cnikit/cnikit/overlay/vxlan"
	"github.com/cnikit/cnikit/overlay/wireguard"
)

// syncedTargets wraps a backend, passes it a first topology without Pod CIDRs, and counts the targets that may write.
func syncedTargets(t *testing.T, inner overlay.Backend) (synced int, _ error) {
	f, err := filter.New(inner, filter.Config{})
	require.NoError(t, err)

	self := overlay.Peer{Name: "a", Underlay: netip.MustParseAddr("192.0.2.1"), MAC: overlay.TunnelMAC("a")}
	err = f.SetTopology(overlay.Topology{Self: &self})
	for _, target := range f.Targets() {
		if target.(interface{ Synced() bool }).Synced() {
			synced++
		}
	}
	return synced, err
}

func TestARefusedFirstTopologyKeepsTheRulesOfAnEarlierProcess(t *testing.T) {
	tunneled, err := vxlan.New(vxlan.Config{})
	require.NoError(t, err)
	encrypted, err := wireguard.New(wireguard.Config{PodRanges: []netip.Prefix{netip.MustParsePrefix("10.1.0.0/16")}})
	require.NoError(t, err)
	direct, err := routed.New(routed.Config{
		Name: "direct", RouteProtocol: 177,
		NextHop: func(p overlay.Peer, _ netip.Prefix) (netip.Addr, overlay.MAC, error) { return p.Underlay, p.MAC, nil },
	})
	require.NoError(t, err)

	for _, inner := range []overlay.Backend{tunneled, encrypted, direct} {
		synced, err := syncedTargets(t, inner)
		require.Error(t, err, inner.Name())
		require.Zero(t, synced, inner.Name())
	}
}

func TestATunnelThatNeedsNoPodCIDRsIsProtected(t *testing.T) {
	synced, err := syncedTargets(t, describe(50, 4789, 5000))
	require.NoError(t, err)
	require.Equal(t, 3, synced)
}
