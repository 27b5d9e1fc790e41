package netns

import (
	"fmt"
	"os"
	"runtime"

	"golang.org/x/sys/unix"
)

// Mounts is a mount namespace that belongs to a network namespace.
type Mounts struct {
	inNetwork func(func() error) error
	file      *os.File
}

// NewMounts copies the mounts of this process, and calls prepare to change the copy. No mount propagates between the
// two. inNetwork is [NS.Do] of the network namespace. It needs root privileges, at least in a user namespace.
func NewMounts(inNetwork func(func() error) error, prepare func() error) (*Mounts, error) {
	m := &Mounts{inNetwork: inNetwork}
	err := inNetwork(func() (err error) {
		runtime.LockOSThread() // once more than Do, so that this thread is not reused
		if err := unix.Unshare(unix.CLONE_NEWNS); err != nil {
			return err
		}
		if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
			return err
		}

		if err := prepare(); err != nil {
			return err
		}

		m.file, err = os.Open("/proc/thread-self/ns/mnt")
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("new mount namespace: %w", err)
	}
	return m, nil
}

// Do runs fn in both namespaces, with / as its working directory.
func (m *Mounts) Do(fn func() error) error {
	return m.inNetwork(func() error {
		runtime.LockOSThread() // as in NewMounts
		if err := unix.Unshare(unix.CLONE_FS); err != nil {
			return err
		}
		if err := unix.Setns(int(m.file.Fd()), unix.CLONE_NEWNS); err != nil {
			return fmt.Errorf("enter mount namespace: %w", err)
		}
		return fn()
	})
}

// Close closes the handle. The namespace ends with its last process.
func (m *Mounts) Close() { _ = m.file.Close() }

// RemountReadOnly makes a bind mount read-only, but not its submounts. Unlike mount_setattr(2), it works before
// Linux 5.12.
func RemountReadOnly(path string) error {
	var old unix.Statfs_t
	if err := unix.Statfs(path, &old); err != nil {
		return &os.PathError{Op: "statfs", Path: path, Err: err}
	}

	// A user namespace must not drop the other restrictions of a mount.
	restrictions := uintptr(old.Flags) & (unix.MS_NOSUID | unix.MS_NODEV | unix.MS_NOEXEC)
	if err := unix.Mount("", path, "", unix.MS_REMOUNT|unix.MS_BIND|unix.MS_RDONLY|restrictions, ""); err != nil {
		return &os.PathError{Op: "remount", Path: path, Err: err}
	}
	return nil
}
