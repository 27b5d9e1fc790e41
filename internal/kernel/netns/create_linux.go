package netns

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/nsthread"
)

// New creates an anonymous network namespace. It exists as long as the handle, a process or
// another reference. New needs CAP_SYS_ADMIN in the current user namespace but no mount, so it
// also works inside "unshare -r".
func New() (*NS, error) {
	var n *NS
	err := nsthread.Run(func() (err error) {
		n, err = unshare()
		return err
	})
	return n, err
}

// unshare moves the calling thread to a new namespace.
func unshare() (*NS, error) {
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		return nil, fmt.Errorf("create network namespace: %w", err)
	}
	return Current()
}

// Create creates a network namespace that is bind-mounted at path and exists until [Remove], as
// ip-netns(8) does. It creates a missing directory, and makes the directory a shared mount if
// it is not on one, so that copied mount namespaces see the changes. If path exists, the error
// matches [fs.ErrExist]. After a failure Create removes all its changes. It needs CAP_SYS_ADMIN
// in the user namespace of the mount namespace.
func Create(path string) (*NS, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return nil, fmt.Errorf("create network namespace: %w", err)
	}

	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, fmt.Errorf("create network namespace %s: %w", path, err)
	}

	file, err := os.OpenFile(path, os.O_RDONLY|os.O_CREATE|os.O_EXCL, 0o444)
	if err != nil {
		return nil, fmt.Errorf("create network namespace: %w", err)
	}
	_ = file.Close()

	n, err := createAt(path)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("create network namespace %s: %w", path, err), Remove(path))
	}
	return n, nil
}

// createAt creates a network namespace and bind-mounts it on the existing file at path.
func createAt(path string) (*NS, error) {
	// The file must exist first, or a concurrent Remove could find the directory empty and unmount it.
	if err := shareDir(filepath.Dir(path)); err != nil {
		return nil, err
	}

	var n *NS
	err := nsthread.Run(func() (err error) {
		if n, err = unshare(); err != nil {
			return err
		}

		if err = unix.Mount(nsthread.Path, path, "none", unix.MS_BIND, ""); err != nil {
			_ = n.Close()
			return fmt.Errorf("bind mount: %w", err)
		}

		n.path = path
		return nil
	})
	return n, err
}

// Remove unmounts the namespace at path and removes the mount point. The namespace ends when it
// has no other references. A missing path is not an error; a file with content or a directory
// is not removed, and the error matches [ErrNotNetNS]. A directory mount that [Create] made is
// removed with the last namespace in it, except in the directories of ip-netns(8).
func Remove(path string) error {
	path, err := filepath.Abs(path)
	if err != nil {
		return fmt.Errorf("remove network namespace: %w", err)
	}

	if err := unmountAll(path); err != nil {
		return fmt.Errorf("remove network namespace %s: %w", path, err)
	}

	info, err := os.Lstat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return fmt.Errorf("remove network namespace: %w", err)
	case !info.Mode().IsRegular() || info.Size() > 0:
		return fmt.Errorf("remove network namespace %s: %w: left alone", path, ErrNotNetNS)
	}

	if err := unix.Unlink(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove network namespace %s: %w", path, err)
	}
	return unshareDir(filepath.Dir(path))
}

// unmountAll unmounts only the nsfs mounts on path.
func unmountAll(path string) error {
	for {
		var fsys unix.Statfs_t
		err := unix.Statfs(path, &fsys)
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err != nil || fsys.Type != unix.NSFS_MAGIC {
			return err
		}

		if err := unix.Unmount(path, unix.MNT_DETACH); err != nil {
			return fmt.Errorf("unmount: %w", err)
		}
	}
}

// shareDir ensures that dir is on a shared mount: if its mount is private, dir
// is bind-mounted on itself and shared.
func shareDir(dir string) error {
	return withLock(dir, func(dir string) error {
		m, err := mountOf(dir)
		if err != nil || strings.Contains(m.Optional, "shared:") {
			return err
		}

		if m.Mountpoint != dir {
			if err := unix.Mount(dir, dir, "none", unix.MS_BIND|unix.MS_REC, ""); err != nil {
				return fmt.Errorf("bind mount %s on itself: %w", dir, err)
			}
		}

		if err := unix.Mount("", dir, "none", unix.MS_SHARED|unix.MS_REC, ""); err != nil {
			return fmt.Errorf("share mount %s: %w", dir, err)
		}
		return nil
	})
}

// unshareDir is the reverse of shareDir for an empty dir. It ignores a dir that is missing or stays
// busy: another process has removed it, or uses it. Any lookup of a path makes it busy for a moment.
func unshareDir(dir string) error {
	const pause = 10 * time.Millisecond
	attempts := 200
	err := withLock(dir, func(dir string) error {
		if dir == "/run/netns" || dir == "/var/run/netns" {
			return nil // the directories of ip-netns(8) stay mounted
		}

		for {
			entries, err := os.ReadDir(dir)
			if err != nil || len(entries) > 0 {
				return err
			}
			if self, err := isSelfBindMount(dir); err != nil || !self {
				return err
			}

			err = unix.Unmount(dir, unix.UMOUNT_NOFOLLOW)
			attempts--
			if errors.Is(err, unix.EBUSY) && attempts > 0 {
				time.Sleep(pause)
			} else if err != nil {
				return err
			}
		}
	})

	if errors.Is(err, unix.EBUSY) || errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// withLock excludes other users of dir, even in other processes. fn gets dir without symbolic
// links. The lock is on the parent directory: a descriptor on dir itself would keep its mount
// busy.
func withLock(dir string, fn func(dir string) error) error {
	dir, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return err
	}

	lock, err := os.Open(filepath.Dir(dir))
	if err != nil {
		return err
	}
	defer func() { _ = lock.Close() }()

	if err := unix.Flock(int(lock.Fd()), unix.LOCK_EX); err != nil {
		return fmt.Errorf("lock %s: %w", lock.Name(), err)
	}
	return fn(dir)
}

// mountOf returns the mount that contains path.
func mountOf(path string) (mountinfo.Info, error) {
	above, err := mountsAbove(path)
	if err != nil || len(above) == 0 {
		return mountinfo.Info{}, err
	}
	return *above[0], nil
}

// isSelfBindMount reports whether the mount on dir shows the same directory as dir without the mount.
func isSelfBindMount(dir string) (bool, error) {
	above, err := mountsAbove(dir)
	if err != nil || len(above) < 2 {
		return false, err
	}

	top, below := above[0], above[1]
	rel, err := filepath.Rel(below.Mountpoint, dir)
	if err != nil {
		return false, nil
	}
	sameDevice := top.Major == below.Major && top.Minor == below.Minor
	return top.Mountpoint == dir && sameDevice && top.Root == filepath.Join(below.Root, rel), nil
}

// mountsAbove returns the mount that contains path, the mount below it, and so on. The mount
// points alone are not sufficient: a later mount on a parent directory hides them.
func mountsAbove(path string) ([]*mountinfo.Info, error) {
	id, err := mountID(path)
	if err != nil {
		return nil, err
	}

	table, err := os.Open("/proc/thread-self/mountinfo")
	if err != nil {
		return nil, err
	}
	defer func() { _ = table.Close() }()

	all, err := mountinfo.GetMountsFromReader(table, nil)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", table.Name(), err)
	}
	byID := map[int]*mountinfo.Info{}
	for _, m := range all {
		byID[m.ID] = m
	}

	var above []*mountinfo.Info
	for m := byID[id]; m != nil && len(above) < len(byID); m = byID[m.Parent] {
		above = append(above, m)
	}
	return above, nil
}

// mountID returns the ID of the mount that contains path. It reads fdinfo, because statx(2) would need Linux 5.8.
func mountID(path string) (int, error) {
	fd, err := unix.Open(path, unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return 0, fmt.Errorf("open %s: %w", path, err)
	}
	defer func() { _ = unix.Close(fd) }()

	info, err := os.ReadFile(fmt.Sprintf("/proc/thread-self/fdinfo/%d", fd))
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(info)) {
		if id, ok := strings.CutPrefix(line, "mnt_id:"); ok {
			return strconv.Atoi(strings.TrimSpace(id))
		}
	}
	return 0, fmt.Errorf("the kernel reports no mount of %s", path)
}
