package agent_test

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/codes"
)

// A diskFault damages the file system at dir, and returns a function that repairs it.
type diskFault func(t *testing.T, dir string) (repair func())

func remountWith(flags uintptr) diskFault {
	return func(t *testing.T, dir string) func() {
		remount := func(flags uintptr) { // the kernel refuses while a file is open for writing
			require.Eventually(t, func() bool {
				return syscall.Mount("", dir, "", syscall.MS_REMOUNT|flags, "") == nil
			}, patience, step)
		}
		remount(flags | syscall.MS_RDONLY)
		return func() { remount(flags) }
	}
}

// fillWith creates files of a size until the disk has refused several, because the agent's probe takes room briefly.
func fillWith(size int) diskFault {
	return func(t *testing.T, dir string) func() {
		filler := filepath.Join(dir, ".filler")
		require.NoError(t, os.Mkdir(filler, 0o700))
		for i, refused := 0, 0; refused < 1000; i++ {
			path := filepath.Join(filler, fmt.Sprint(i))
			if err := os.WriteFile(path, make([]byte, size), 0o600); err != nil {
				require.ErrorIs(t, err, syscall.ENOSPC)
				require.NoError(t, os.RemoveAll(path))
				refused++
			}
		}
		return func() { require.NoError(t, os.RemoveAll(filler)) }
	}
}

func TestADiskThatFailsEveryADDFailsTheProbe(t *testing.T) {
	cnitest.NeedRoot(t)
	t.Parallel()
	for name, c := range map[string]struct {
		dir   string
		fault diskFault
		errno syscall.Errno
	}{
		"read-only leases":  {"leases", remountWith(0), syscall.EROFS},
		"read-only mount":   {"leases/cnikit", remountWith(syscall.MS_BIND), syscall.EROFS},
		"read-only index":   {"leases/.cnikit", remountWith(0), syscall.EROFS},
		"read-only records": {"leases/.cnikit-agent/cnikit/attachments", remountWith(0), syscall.EROFS},
		"no space":          {"leases", fillWith(4096), syscall.ENOSPC},
		"no inodes":         {"leases", fillWith(0), syscall.ENOSPC},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHost(t, nodeA())
			dir := h.path(c.dir)
			require.NoError(t, os.MkdirAll(dir, 0o700))
			require.NoError(t, syscall.Mount("tmpfs", dir, "tmpfs", 0, "mode=700,size=512k,nr_inodes=500"))
			t.Cleanup(func() { assert.NoError(t, syscall.Unmount(dir, syscall.MNT_DETACH)) })

			h.startReady(t, h.pluginFlags(t, "-resync=200ms", "-serve=notices")...)
			h.addPod(t, "first")
			h.awaitPage(t, strictProbe, "200 OK")

			repair := c.fault(t, dir)
			unwritable := finding{Code: codes.DiskUnwritable, Text: []string{dir, c.errno.Error()}}
			h.awaitBlocker(t, unwritable)
			h.awaitFinding(t, unwritable) // the node stays ready, or Kubernetes would evict its pods
			require.ErrorContains(t, h.newPod(t, "refused").add(t), c.errno.Error())

			repair()
			h.awaitPage(t, strictProbe, "200 OK")
			h.addPod(t, "second")
		})
	}
}

// The plugins run on the host, so a manifest may give the agent less than they have.
func TestAReadOnlyVolumeOfTheAgentIsNoFault(t *testing.T) {
	cnitest.NeedRoot(t)
	t.Parallel()
	h := newHost(t, nodeA())
	dir := h.path("leases", "cnikit")
	require.NoError(t, os.MkdirAll(dir, 0o700))

	h.startInMounts(t, "mount --bind -o ro "+dir+" "+dir, h.pluginFlags(t)...)
	h.awaitPage(t, strictProbe, "200 OK")
	h.addPod(t, "web")
	h.awaitNoFindings(t)
}
