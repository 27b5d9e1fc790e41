package filter_test

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/filter"
)

func TestASharedAddressStaysUntilItsLastNodeLeaves(t *testing.T) {
	const public = "203.0.113.7"
	a, c, d := newSite(t, filter.Config{}).a, newPeer(3), newPeer(4)
	for _, p := range []*overlay.Peer{&c, &d} {
		p.Private, p.Public = true, netip.MustParseAddr(public)
	}
	after := func(change overlay.Change) string {
		require.NoError(t, a.backend.ChangePeers(change))
		a.settled()
		return a.ruleset()
	}
	require.Contains(t, after(overlay.Change{Added: []overlay.Peer{c, d}}), "192.0.2.3")
	rules := after(overlay.Change{Removed: []overlay.Peer{c}})
	require.NotContains(t, rules, "192.0.2.3")
	require.Contains(t, rules, public)
	require.Contains(t, after(overlay.Change{Removed: []overlay.Peer{d}, Added: []overlay.Peer{d}}), public)
	require.NotContains(t, after(overlay.Change{Removed: []overlay.Peer{d}}), public)
}
