package vxlan

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
)

// routeCache is a netConn that only has learned MTUs.
type routeCache struct {
	netConn
	mtus map[netip.Addr]int
}

func (c routeCache) EachLearnedMTU(take func(netip.Addr, int)) error {
	for to, mtu := range c.mtus {
		take(to, mtu)
	}
	return nil
}

func TestALearnedMTUExpiresAnHourAfterItsLastReport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		own, to := netip.MustParseAddr("2001:db8::1"), netip.MustParseAddr("2001:db8::2")
		p := newPaths()
		p.replace(overlay.Peer{Underlay: own}, []overlay.Peer{{Name: "b", Underlay: to}})
		p.from, p.known["b"] = own, path{to: to}
		for i, step := range []struct {
			after          time.Duration
			reported, want int
			changes        bool
		}{
			{0, 1400, 1400, true},
			{2 * time.Hour, 1400, 1400, false},
			{time.Minute, 0, 1400, true},
			{58 * time.Minute, 0, 1400, false},
			{2 * time.Minute, 0, 0, true},
			{time.Minute, 0, 0, false},
			{time.Minute, 1400, 1400, true},
		} {
			time.Sleep(step.after)
			cache := routeCache{}
			if step.reported != 0 {
				cache.mtus = map[netip.Addr]int{to: step.reported}
			}
			require.NoError(t, p.learnMTUs(cache))
			require.Equal(t, step.want, p.mtuTo("b"), "step %d", i)
			require.Equal(t, step.changes, p.takeChange(), "step %d", i)
		}
	})
}
