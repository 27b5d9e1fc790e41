package gc

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/chain"
	"github.com/cnikit/cnikit/cni/netif"
	"github.com/cnikit/cnikit/overlay/agent/internal/conflist"
	"github.com/cnikit/cnikit/overlay/agent/internal/host"
)

// In a mount without propagation, the namespace of a later pod is an empty file.
func TestCheckSkipsANamespaceThatIsNotMounted(t *testing.T) {
	netns := filepath.Join(t.TempDir(), "netns")
	require.NoError(t, os.WriteFile(netns, nil, 0o600))
	result, reason := Settings{}.checkOne(t.Context(), &chain.List{}, &attachment{cached: &chain.Cached{}, netns: netns})
	require.Equal(t, resultSkipped, result)
	require.Contains(t, reason, "not mounted")
}

func TestAnotherNameOfOurPluginsNeedsAMarkedLink(t *testing.T) {
	links := []netif.Link{{Alias: "cnikit-ptp:pods:web:eth0"}}
	for kind, want := range map[string]bool{"mynet-ptp": true, "mynet-bridge": true, "bridge": false, "macvlan": false} {
		require.Equal(t, want, marksLinks(conflist.Keys{Type: kind}, "pods", links), kind)
		require.False(t, marksLinks(conflist.Keys{Type: kind}, "other", links), kind)
	}
	require.True(t, marksLinks(conflist.Keys{Type: conflist.PTPType}, "pods", nil))
}

func TestTheWaitForLockedLeasesIsLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		require.NoError(t, os.Mkdir(filepath.Join(dir, "cnikit"), 0o700))
		lock, err := os.Create(filepath.Join(dir, "cnikit", "lock"))
		require.NoError(t, err)
		defer lock.Close()
		require.NoError(t, unix.Flock(int(lock.Fd()), unix.LOCK_EX))

		began := time.Now()
		require.ErrorContains(t, inventory{}.addLeases(t.Context(), dir, "cnikit"), "a plugin that hangs")
		require.Equal(t, host.AskTimeout, time.Since(began))
	})
}
