package interop_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// A restarted runtime does not affect running pods.
func TestRuntimesRestart(t *testing.T) {
	if !onNode(t) {
		return
	}
	onRuntimes(t, "10.1.0.0/24", func(t *testing.T, c *cluster) {
		before := map[string]string{}
		for _, id := range []string{"a", "b"} {
			require.NoError(t, c.run(t, id))
			state, err := c.pods[id].State()
			require.NoError(t, err)
			before[id] = state.String()
			require.Contains(t, before[id], "dev eth0")
		}
		c.restart(t)
		require.Len(t, c.leases(t), 2)
		for id, pod := range c.pods {
			state, err := pod.State()
			require.NoError(t, err)
			assert.Equal(t, before[id], state.String(), id)
		}
	})
}

// A range without a free address does not make a node NotReady.
func TestRuntimesFullRange(t *testing.T) {
	if !onNode(t) {
		return
	}
	onRuntimes(t, "10.1.0.0/29", func(t *testing.T, c *cluster) {
		for i := range 5 {
			require.NoError(t, c.run(t, fmt.Sprint("pod", i)))
		}
		require.Error(t, c.run(t, "one-too-many"))
		assert.NoError(t, c.status())
		assert.Len(t, c.leases(t), 5)
	})
}

const leaseDir = "/var/lib/cni/networks/pods"

// fault makes a DEL fail until it is repaired.
type fault struct {
	passes time.Duration // within the time in which a DEL retries by itself
	cause  func(t *testing.T, c *cluster) (mend func())
}

var faults = map[string]fault{
	"lock held": {2 * time.Second, func(t *testing.T, _ *cluster) func() {
		lock, err := os.Open(filepath.Join(leaseDir, "lock"))
		require.NoError(t, err)
		require.NoError(t, unix.Flock(int(lock.Fd()), unix.LOCK_EX))
		return func() { _ = lock.Close() }
	}},
	"read-only file system": {200 * time.Millisecond, func(t *testing.T, _ *cluster) func() {
		require.NoError(t, unix.Mount(leaseDir, leaseDir, "", unix.MS_BIND, ""))
		require.NoError(t, unix.Mount("", leaseDir, "", unix.MS_BIND|unix.MS_REMOUNT|unix.MS_RDONLY, ""))
		return func() { _ = unix.Unmount(leaseDir, unix.MNT_DETACH) }
	}},
	"missing IPAM plugin": {200 * time.Millisecond, func(t *testing.T, c *cluster) func() {
		plugin := filepath.Join(c.plugins, "host-local")
		require.NoError(t, os.Rename(plugin, plugin+".new"))
		return func() { _ = os.Rename(plugin+".new", plugin) }
	}},
}

// A DEL survives temporary faults, because CRI-O and Multus never repeat a DEL.
func TestRuntimesBriefFault(t *testing.T) {
	if !onNode(t) {
		return
	}
	onRuntimes(t, "10.1.0.0/24", func(t *testing.T, c *cluster) {
		for name, fault := range faults {
			c.eachEnd(t, name, func(t *testing.T, netns string) {
				mend := fault.cause(t, c)
				mended := time.AfterFunc(fault.passes, mend)
				assert.NoError(t, c.del(t.Context(), "a", netns))
				if mended.Stop() {
					mend()
				}
			})
		}
	})
}

// A DEL that fails permanently is an error to containerd, which takes some texts for success.
// containerd then repeats the DEL.
func TestRuntimesLastingFault(t *testing.T) {
	if !onNode(t) {
		return
	}
	onRuntimes(t, "10.1.0.0/24", func(t *testing.T, c *cluster) {
		for _, name := range []string{"read-only file system", "missing IPAM plugin"} {
			c.eachEnd(t, name, func(t *testing.T, netns string) {
				mend := faults[name].cause(t, c)
				err := c.del(t.Context(), "a", netns)
				mend()
				require.Error(t, err)
				require.NoError(t, c.del(t.Context(), "a", netns))
			})
		}
	}, "containerd")
}

// eachEnd runs a pod and deletes it, first with its network namespace and then without: the
// address is free afterwards.
func (c *cluster) eachEnd(t *testing.T, name string, del func(t *testing.T, netns string)) {
	t.Helper()
	for _, gone := range []bool{false, true} {
		t.Run(fmt.Sprintf("%s, container gone %t", name, gone), func(t *testing.T) {
			require.NoError(t, c.run(t, "a"))
			require.Len(t, c.leases(t), 1)
			netns := c.pods["a"].Path()
			if gone {
				require.NoError(t, c.pods["a"].Remove())
				netns = ""
			}
			del(t, netns)
			assert.Empty(t, c.leases(t))
			for _, lease := range c.leases(t) {
				require.NoError(t, os.Remove(lease)) // for the next case
			}
			_ = c.pods["a"].Remove()
			delete(c.pods, "a")
		})
	}
}
