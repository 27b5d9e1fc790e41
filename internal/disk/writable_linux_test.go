package disk_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/internal/disk"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestCheckWritableAsksTheNearestParent(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, disk.CheckWritable(filepath.Join(dir, "a", "b")))

	file := filepath.Join(dir, "file")
	require.NoError(t, os.WriteFile(file, nil, 0o700))
	require.ErrorIs(t, disk.CheckWritable(file), syscall.ENOTDIR)
	require.ErrorIs(t, disk.CheckWritable(filepath.Join(file, "a")), syscall.ENOTDIR)
}

// The counters of ext4 don't show whether root can write, and its flags don't show that an error has stopped it.
func TestFaultsOfExt4(t *testing.T) {
	testenv.RealRoot(t)
	image, dir := filepath.Join(t.TempDir(), "image"), t.TempDir()
	run := func(tool string, args ...string) error {
		return exec.CommandContext(t.Context(), testenv.Tool(t, tool), args...).Run()
	}
	require.NoError(t, run("mkfs.ext4", "-q", "-m", "20", image, "8M"))
	testenv.Need(t, "a loop device", run("mount", "-o", "loop,errors=remount-ro", image, dir))
	t.Cleanup(func() { require.NoError(t, syscall.Unmount(dir, syscall.MNT_DETACH)) })

	file, err := os.Create(filepath.Join(dir, "file"))
	require.NoError(t, err)
	grow := func() error {
		_, err := file.Write(make([]byte, 4096))
		return err
	}

	for s := (syscall.Statfs_t{Bavail: 1}); s.Bavail > 0; {
		require.NoError(t, grow())
		require.NoError(t, syscall.Statfs(dir, &s))
	}
	require.NoError(t, disk.CheckSpace(dir, true), "root's reserve is left")

	for err == nil {
		err = grow()
	}
	require.NoError(t, file.Close())
	require.ErrorIs(t, disk.CheckSpace(dir, true), syscall.ENOSPC)

	stopped := func() bool { return disk.CheckWritable(dir) != nil || disk.CheckAlive(file.Name()) != nil }
	require.False(t, stopped())
	_ = syscall.Mount("", dir, "", syscall.MS_REMOUNT, "abort") // some kernels return the simulated error
	require.True(t, stopped())
}
