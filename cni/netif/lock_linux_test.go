package netif

import (
	"context"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/flock"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func newNamespace(t *testing.T) *Namespace {
	t.Helper()
	testenv.NetAdmin(t)
	ns, err := netns.New()
	require.NoError(t, err)
	n, err := openIn(ns, "")
	require.NoError(t, err)
	t.Cleanup(n.Close)
	return n
}

// TestLockIsNotOnTheNamespace checks that a flock on the namespace itself, which any process
// in it can take, does not hold the lock.
func TestLockIsNotOnTheNamespace(t *testing.T) {
	testenv.Root(t)
	n := newNamespace(t)
	foreign, err := os.Open(n.ns.Path())
	require.NoError(t, err)
	defer func() { _ = foreign.Close() }()
	require.NoError(t, unix.Flock(int(foreign.Fd()), unix.LOCK_EX|unix.LOCK_NB))
	unlock, err := n.lock(t.Context(), lockDir, flock.Lock)
	require.NoError(t, err)
	unlock()
}

func TestLockFile(t *testing.T) {
	n := newNamespace(t)
	t.Run("is private, and gone after unlock", func(t *testing.T) {
		dir := filepath.Join(t.TempDir(), "locks")
		unlock, err := n.lock(t.Context(), dir, flock.Lock)
		require.NoError(t, err)
		requireBusy(t, n, dir)
		files, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Len(t, files, 1)
		info, err := files[0].Info()
		require.NoError(t, err)
		require.Equal(t, os.FileMode(0o600), info.Mode())
		info, err = os.Stat(dir)
		require.NoError(t, err)
		require.Equal(t, os.FileMode(0o700), info.Mode().Perm())
		unlock()
		files, err = os.ReadDir(dir)
		require.NoError(t, err)
		require.Empty(t, files)
	})
	t.Run("left by a process that was killed", func(t *testing.T) {
		dir := t.TempDir()
		require.NoError(t, os.WriteFile(pathOf(t, n, dir), nil, 0o600))
		unlock, err := n.lock(t.Context(), dir, flock.Lock)
		require.NoError(t, err)
		unlock()
	})
	t.Run("shared", func(t *testing.T) {
		dir := filepath.Join(t.TempDir(), "locks")
		first, err := n.lock(t.Context(), dir, flock.RLock)
		require.NoError(t, err)
		second, err := n.lock(t.Context(), dir, flock.RLock)
		require.NoError(t, err)
		first()
		requireBusy(t, n, dir)
		second()
		files, err := os.ReadDir(dir)
		require.NoError(t, err)
		require.Empty(t, files)
	})
	t.Run("one holder at a time", func(t *testing.T) {
		var holders atomic.Int32
		var all sync.WaitGroup
		for range 16 {
			all.Go(func() {
				for range 20 {
					unlock, err := n.Lock(t.Context())
					if err != nil || holders.Add(1) != 1 {
						t.Errorf("two holders, or %v", err)
						return
					}
					holders.Add(-1)
					unlock()
				}
			})
		}
		all.Wait()
	})
}

func TestLockRefuses(t *testing.T) {
	n := newNamespace(t)
	for _, test := range []struct {
		rule, words string
		prepare     func(t *testing.T, dir, path string)
	}{
		{"directory that others can write to", "only this user can write to", func(t *testing.T, dir, _ string) {
			require.NoError(t, os.Chmod(dir, 0o777))
		}},
		{"file that others can open", "only this user can open", func(t *testing.T, _, path string) {
			require.NoError(t, os.WriteFile(path, nil, 0o600))
			require.NoError(t, os.Chmod(path, 0o644))
		}},
		{"link", "symbolic links", func(t *testing.T, dir, path string) {
			require.NoError(t, os.Symlink(filepath.Join(dir, "other"), path))
		}},
		{"fifo", "only this user can open", func(t *testing.T, _, path string) {
			require.NoError(t, unix.Mkfifo(path, 0o600))
		}},
	} {
		t.Run(test.rule, func(t *testing.T) {
			dir := t.TempDir()
			test.prepare(t, dir, pathOf(t, n, dir))
			_, err := n.lock(t.Context(), dir, flock.Lock)
			require.ErrorContains(t, err, test.words)
		})
	}
}

func TestLockWithoutDirectory(t *testing.T) {
	n := newNamespace(t)
	const dir = "/sys/cnikit" // a directory that cannot be created
	first, err := n.lock(t.Context(), dir, flock.Lock)
	require.NoError(t, err)
	requireBusy(t, n, dir)
	first()
	second, err := n.lock(t.Context(), dir, flock.Lock)
	require.NoError(t, err)
	second()
}

func requireBusy(t *testing.T, n *Namespace, dir string) {
	t.Helper()
	ended, end := context.WithCancel(t.Context())
	end()
	_, err := n.lock(ended, dir, flock.Lock)
	require.ErrorIs(t, err, flock.ErrHeld)
	require.ErrorIs(t, err, context.Canceled)
}

func pathOf(t *testing.T, n *Namespace, dir string) string {
	t.Helper()
	path, err := n.lockPath(dir, "")
	require.NoError(t, err)
	return path
}

func TestTryLock(t *testing.T) {
	n := newNamespace(t)
	requireHeld := func(t *testing.T, dir, name string, pid int) {
		t.Helper()
		_, err := n.tryNamed(dir, name)
		var locked *LockedError
		require.ErrorAs(t, err, &locked)
		require.Equal(t, LockedError{Name: name, PID: pid}, *locked)
	}
	t.Run("names are independent, also of Lock", func(t *testing.T) {
		dir := filepath.Join(t.TempDir(), "locks")
		for _, name := range []string{"agent a", "agent/b"} {
			unlock, err := n.tryNamed(dir, name)
			require.NoError(t, err)
			defer unlock()
			requireHeld(t, dir, name, os.Getpid())
		}
		unlock, err := n.lock(t.Context(), dir, flock.Lock)
		require.NoError(t, err)
		unlock()
	})
	t.Run("gone after unlock", func(t *testing.T) {
		dir := t.TempDir()
		for range 2 {
			unlock, err := n.tryNamed(dir, "agent")
			require.NoError(t, err)
			unlock()
			files, err := os.ReadDir(dir)
			require.NoError(t, err)
			require.Empty(t, files)
		}
	})
	t.Run("of another namespace", func(t *testing.T) {
		dir, other := t.TempDir(), newNamespace(t)
		for _, n := range []*Namespace{n, other} {
			unlock, err := n.tryNamed(dir, "agent")
			require.NoError(t, err)
			defer unlock()
		}
	})
	t.Run("without directory", func(t *testing.T) {
		const dir = "/sys/cnikit" // a directory that cannot be created
		for range 2 {
			unlock, err := n.tryNamed(dir, "agent")
			require.NoError(t, err)
			requireHeld(t, dir, "agent", 0)
			unlock()
		}
	})
	t.Run("refuses paths that are not private", func(t *testing.T) {
		dir := t.TempDir()
		require.NoError(t, os.Chmod(dir, 0o777))
		_, err := n.tryNamed(dir, "agent")
		require.ErrorContains(t, err, `lock "agent": `)
		require.ErrorContains(t, err, "only this user can write to")
	})
}
