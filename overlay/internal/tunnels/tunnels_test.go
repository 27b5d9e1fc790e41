package tunnels_test

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/overlay"
	"github.com/cnikit/cnikit/overlay/internal/tunnels"
)

func at(port int) overlay.Peer { return overlay.Peer{Tunnel: overlay.Parameters{Port: port}} }

func TestTunnelLingersAfterItsLastAdvertisement(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, old := tunnels.NewSet(tunnels.ID{Port: 1, VNI: 7}, time.Minute), []tunnels.ID{{Port: 2, VNI: 7}}
		var changes atomic.Int32
		go s.Run(t.Context(), func() { changes.Add(1) })
		s.Replace(at(1), []overlay.Peer{at(0), at(2), at(2)})
		for _, wait := range []time.Duration{time.Hour, 59 * time.Second} {
			s.Change(overlay.Change{Removed: []overlay.Peer{at(2)}})
			time.Sleep(wait)
			require.Equal(t, old, s.Others())
		}
		s.Replace(at(1), nil) // does not extend the time
		time.Sleep(2 * time.Second)
		require.Empty(t, s.Others())
		require.EqualValues(t, 2, changes.Load())
	})
}

func TestOwnAndCommonTunnelsAreKept(t *testing.T) {
	s := tunnels.NewSet(tunnels.ID{Port: 1}, time.Minute)
	s.Replace(at(99), []overlay.Peer{at(2), at(3), at(4), at(5), at(6), at(50), at(50)})
	require.Equal(t, []tunnels.ID{{Port: 2}, {Port: 3}, {Port: 4}, {Port: 50}, {Port: 99}}, s.Others())
	require.Len(t, tunnels.ID{Port: 65535, VNI: 1<<24 - 1}.Device(), 15)
}
