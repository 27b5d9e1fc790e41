package disk_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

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

	require.NoError(t, disk.CheckWritable(dir), "a full disk has not stopped")
	injectError(t, dir)
	require.Error(t, disk.CheckAlive(dir))
	require.Error(t, disk.CheckWritable(dir))
	require.Error(t, disk.CheckWritable(filepath.Join(dir, "missing")))
}

// injectError makes the ext4 at dir act as if it had found corruption. The mount option abort is no substitute: older
// kernels make the file system writable again when that remount fails.
func injectError(t *testing.T, dir string) {
	t.Helper()
	var stat unix.Stat_t
	require.NoError(t, unix.Stat(dir, &stat))
	device, err := os.Readlink(fmt.Sprintf("/sys/dev/block/%d:%d", unix.Major(stat.Dev), unix.Minor(stat.Dev)))
	require.NoError(t, err)

	trigger := filepath.Join("/sys/fs/ext4", filepath.Base(device), "trigger_fs_error")
	testenv.Need(t, "a writable sysfs", os.WriteFile(trigger, []byte("a test"), 0))
}
