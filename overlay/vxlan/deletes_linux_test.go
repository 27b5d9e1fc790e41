package vxlan

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/test/testenv"
	"github.com/cnikit/cnikit/overlay"
)

// The engine runs during ChangePeers. A round that saw only the first deletes would not hold them back.
func TestARoundNeverSeesAPartOfAMassRemoval(t *testing.T) {
	testenv.Long(t)
	synctest.Test(t, func(t *testing.T) {
		m := &model{t: t, self: testPeer(1), config: Config{}.withDefaults(), coalesce: -1}
		m.kernel = newFakeKernel(1, m.self.Underlay)
		for i := range 200 {
			m.peers = append(m.peers, testPeer(2+i))
		}
		m.start()
		defer m.stop()
		time.Sleep(time.Minute)
		before, most := m.writes(), m.peers[10:]
		require.Greater(t, before, len(m.peers))
		for range 200 {
			require.NoError(t, m.backend.ChangePeers(overlay.Change{Removed: most}))
			synctest.Wait()
			require.NoError(t, m.backend.ChangePeers(overlay.Change{Added: most}))
			time.Sleep(time.Minute)
			require.Equal(t, before, m.writes())
		}
	})
}
