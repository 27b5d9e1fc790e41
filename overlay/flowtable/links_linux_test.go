package flowtable

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/rig"
)

func TestAddressesOfQuietPodsAreReadLessOften(t *testing.T) {
	node := rig.NewHost(t)
	pod := node.Pod("port", "", "10.1.0.2/24")
	synctest.Test(t, func(t *testing.T) {
		var cache farEndCache
		count := func() int {
			ends, err := cache.read(nil, node.Conn, "")
			require.NoError(t, err)
			return len(ends[0].Addrs)
		}
		require.Equal(t, 1, count())
		time.Sleep(time.Hour)
		pod.Up("eth0", "10.1.0.3/32")
		require.Equal(t, 2, count())

		pod.Up("eth0", "10.1.0.4/32")
		require.Equal(t, 2, count(), "from the cache")
		time.Sleep(longestPause / 2)
		require.Equal(t, 3, count())

		pod.Up("eth0", "10.1.0.5/32")
		cache.invalidate([]nl.Event{{Kind: nl.LinkEvent, Link: pod.Port.Attrs().Index}})
		require.Equal(t, 4, count())
	})
}
