package hostnet

import (
	"net/netip"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/inet"
	"github.com/cnikit/cnikit/overlay"
)

func TestAPodRangeNeverBlocksBroadcasts(t *testing.T) {
	usable, found := SplitPodRanges([]netip.Prefix{netip.MustParsePrefix("240.0.0.0/4")}, overlay.Peer{})
	require.Empty(t, found)

	next := netip.MustParseAddr("240.0.0.0")
	for _, p := range usable {
		require.Equal(t, next, p.Masked().Addr(), "a gap or an overlap")
		next = inet.Last(p).Next()
	}
	require.Equal(t, netip.MustParseAddr("255.255.255.252"), next)

	lower := []netip.Prefix{netip.MustParsePrefix("240.0.0.0/5")}
	usable, _ = SplitPodRanges(lower, overlay.Peer{})
	require.Equal(t, lower, usable)
}
