package netif

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/flock"
)

// lockDir is a directory in which only root can create lock files.
const lockDir = "/run/cnikit"

// lockPause is the usual pause between two attempts to take a lock: dozens of plugins may
// be waiting, and each attempt slows the holder down.
const lockPause = 32 * time.Millisecond

// Lock waits until no other handle, in this process or another, holds the lock of the namespace, or ctx ends.
// Plugins hold it while they change shared resources, such as a bridge and its addresses. The lock is released by
// unlock, or when the process exits.
//
// It is a flock(2) on a file in /run/cnikit that only root can open and that unlock removes. A file is used because
// any process may open, and so lock, its own namespace. Processes exclude each other when they see the same /run; a
// container has to mount the node's /run/cnikit. Without write permission there, as in a user namespace, the lock is
// on the network namespace itself, and every process in it can block the caller until ctx ends.
func (n *Namespace) Lock(ctx context.Context) (unlock func(), err error) {
	return n.lock(ctx, lockDir, flock.Lock)
}

// RLock takes the lock of [Namespace.Lock] in shared mode, together with other callers of RLock: plugins hold it while
// they use shared resources, such as a bridge, without changing them.
func (n *Namespace) RLock(ctx context.Context) (unlock func(), err error) {
	return n.lock(ctx, lockDir, flock.RLock)
}

// lockFunc is flock.Lock or flock.RLock.
type lockFunc = func(context.Context, time.Duration, func() (*os.File, error)) (*os.File, error)

// lock implements [Namespace.Lock] and [Namespace.RLock] with the lock file in dir.
func (n *Namespace) lock(ctx context.Context, dir string, take lockFunc) (unlock func(), err error) {
	path, err := n.lockPath(dir, "")
	if err != nil {
		return nil, fmt.Errorf("lock network namespace: %w", err)
	}

	file, err := take(ctx, lockPause, func() (*os.File, error) {
		file, err := openLockFile(path)
		if cannotWrite(err) {
			return n.openItself()
		}
		return file, err
	})
	if err != nil {
		return nil, fmt.Errorf("lock network namespace: %w", err)
	}

	return func() { unlockFile(file, path) }, nil
}

// openItself opens the namespace. With a descriptor of its own, the lock belongs to this call and not to the handle.
func (n *Namespace) openItself() (file *os.File, err error) {
	err = n.ns.WithFd(func(fd int) (err error) {
		file, err = os.Open(fmt.Sprintf("/proc/self/fd/%d", fd))
		return err
	})
	return file, err
}

// unlockFile releases the lock. The last holder also removes the lock file.
func unlockFile(file *os.File, path string) {
	if file.Name() == path && flock.Alone(file) && flock.InPlace(file) {
		_ = os.Remove(path)
	}
	flock.Unlock(file)
}

// TryLock takes a named lock of the namespace, which is independent of [Namespace.Lock]. It is for programs that
// run once on a node, such as a node agent. It does not wait: it returns a [*LockedError] if another handle,
// in this process or another, holds the lock. The lock is released by unlock, or when the process exits.
//
// The lock file is the same kind of file as for [Namespace.Lock]. Without write permission, the lock is an abstract
// Unix socket, which any process in the namespace can bind.
func (n *Namespace) TryLock(name string) (unlock func(), err error) {
	return n.tryNamed(lockDir, name)
}

// tryNamed implements [Namespace.TryLock] with the lock file in dir.
func (n *Namespace) tryNamed(dir, name string) (unlock func(), err error) {
	path, err := n.lockPath(dir, "-"+url.PathEscape(name))
	if err != nil {
		return nil, fmt.Errorf("lock %q: %w", name, err)
	}

	file, err := flock.TryLock(func() (*os.File, error) { return openLockFile(path) })
	if cannotWrite(err) {
		unlock, err = n.tryLockSocket(name)
	}
	if errors.Is(err, flock.ErrHeld) {
		return nil, &LockedError{Name: name, PID: lockHolderPID(path)}
	}
	if err != nil {
		return nil, fmt.Errorf("lock %q: %w", name, err)
	}

	if file != nil {
		unlock = func() { unlockFile(file, path) }
	}
	return unlock, nil
}

// lockPath returns the path of a lock file of the namespace. The suffix is part of the file name.
func (n *Namespace) lockPath(dir, suffix string) (string, error) {
	var ns unix.Stat_t
	if err := n.ns.WithFd(func(fd int) error { return unix.Fstat(fd, &ns) }); err != nil {
		return "", err
	}
	return filepath.Join(dir, fmt.Sprintf("netns-%d-%d%s.lock", ns.Dev, ns.Ino, suffix)), nil
}

func cannotWrite(err error) bool {
	return errors.Is(err, os.ErrPermission) || errors.Is(err, unix.EROFS)
}

// tryLockSocket takes the lock by binding an abstract Unix socket in the namespace.
func (n *Namespace) tryLockSocket(name string) (unlock func(), err error) {
	var taken net.Listener
	err = n.ns.Do(func() (err error) {
		taken, err = net.Listen("unix", "@cnikit/"+name)
		return err
	})
	if errors.Is(err, unix.EADDRINUSE) {
		return nil, flock.ErrHeld
	}
	if err != nil {
		return nil, err
	}
	return func() { _ = taken.Close() }, nil
}

// lockHolderPID returns the process that holds the lock on a file. It returns 0 for one in another PID namespace,
// which /proc/locks omits (proc_locks(5)).
func lockHolderPID(path string) int {
	var file unix.Stat_t
	if err := unix.Lstat(path, &file); err != nil {
		return 0
	}
	locks, err := os.ReadFile("/proc/locks")
	if err != nil {
		return 0
	}

	inode := fmt.Sprintf("%02x:%02x:%d", unix.Major(file.Dev), unix.Minor(file.Dev), file.Ino)
	for line := range strings.Lines(string(locks)) {
		// 1: FLOCK ADVISORY WRITE 4711 00:1a:42 0 EOF; a waiting lock has "->" behind the number
		if f := strings.Fields(line); len(f) == 8 && f[1] == "FLOCK" && f[5] == inode {
			pid, _ := strconv.Atoi(f[4])
			return max(pid, 0)
		}
	}
	return 0
}

// openLockFile creates the directory and the file if they are missing, and refuses a directory or file that another
// user could have created.
func openLockFile(path string) (*os.File, error) {
	dir := filepath.Dir(path)
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, os.ErrExist) {
		return nil, err
	}
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|unix.O_NOFOLLOW|unix.O_NONBLOCK, 0o600)
	if err != nil {
		return nil, err
	}

	var dirStat, fileStat unix.Stat_t
	err = errors.Join(unix.Lstat(dir, &dirStat), unix.Fstat(int(file.Fd()), &fileStat))
	switch {
	case err != nil:
	case !isPrivate(dirStat, unix.S_IFDIR, 0o022):
		err = fmt.Errorf("%s is not a directory that only this user can write to; delete it", dir)
	case !isPrivate(fileStat, unix.S_IFREG, 0o077):
		err = fmt.Errorf("%s is not a file that only this user can open; delete it", path)
	}
	if err != nil {
		_ = file.Close()
		return nil, err
	}
	return file, nil
}

// isPrivate reports whether an inode is of this kind, belongs to this user and has none of the forbidden mode bits.
func isPrivate(s unix.Stat_t, kind, forbidden uint32) bool {
	return s.Mode&unix.S_IFMT == kind && s.Uid == uint32(os.Geteuid()) && s.Mode&forbidden == 0
}
