package netns

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/nsthread"
)

// NS is a handle on one network namespace. It holds an open nsfs descriptor, which
// keeps the namespace alive until [NS.Close]. It is safe for concurrent use.
type NS struct {
	file       *os.File
	path       string
	dev, inode uint64
}

// Open returns a handle on the network namespace at path: a bind mount such as
// /run/netns/blue, or /proc/PID/ns/net. The error matches [fs.ErrNotExist] if path does
// not exist and [ErrNotNetNS] if it is not a network namespace; both name the path.
func Open(path string) (*NS, error) {
	// netns.GetFromPath would block forever on a FIFO.
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		return nil, openError(path, err)
	}

	n, err := adopt(fd, path)
	if err != nil {
		return nil, err
	}
	n.path = path
	return n, nil
}

// Current returns a handle on the network namespace of the calling thread. For a
// goroutine that is not locked to its thread, this is the namespace of the process.
func Current() (*NS, error) {
	handle, err := netns.GetFromPath(nsthread.Path)
	if err != nil {
		return nil, openError(nsthread.Path, err)
	}
	return adopt(int(handle), nsthread.Path)
}

// adopt takes ownership of a descriptor. It checks the open file instead of the path, which may have changed.
func adopt(fd int, path string) (*NS, error) {
	n := &NS{path: fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), fd)}
	if err := n.identify(fd); err != nil {
		_ = unix.Close(fd)
		return nil, openError(path, err)
	}

	n.file = os.NewFile(uintptr(fd), path)
	return n, nil
}

func openError(path string, err error) error {
	return &fs.PathError{Op: "open network namespace", Path: path, Err: err}
}

// identify checks that fd is a network namespace, and records its device and inode.
func (n *NS) identify(fd int) error {
	var fsys unix.Statfs_t
	if err := unix.Fstatfs(fd, &fsys); err != nil {
		return err
	}
	if fsys.Type != unix.NSFS_MAGIC {
		return ErrNotNetNS
	}
	if kind, err := unix.IoctlRetInt(fd, unix.NS_GET_NSTYPE); err != nil || kind != unix.CLONE_NEWNET {
		return ErrNotNetNS
	}

	var st unix.Stat_t
	if err := unix.Fstat(fd, &st); err != nil {
		return err
	}
	n.dev, n.inode = uint64(st.Dev), st.Ino //nolint:unconvert // 32 bits on some architectures
	return nil
}

// Path returns a path at which the namespace can be opened, also by other processes:
// the path given to [Open] or [Create], or else /proc/PID/fd/N, which is valid until
// [NS.Close].
func (n *NS) Path() string { return n.path }

// Fd returns the open descriptor, or -1 after [NS.Close]. It belongs to n and must not
// be closed, or used after n is closed.
func (n *NS) Fd() int { return int(n.file.Fd()) }

// WithFd calls fn with the open descriptor, which stays open until fn returns. After
// [NS.Close] it fails with an error that matches [fs.ErrClosed].
func (n *NS) WithFd(fn func(fd int) error) error {
	conn, err := n.file.SyscallConn()
	if err != nil {
		return err
	}

	var fnErr error
	if err := conn.Control(func(fd uintptr) { fnErr = fn(int(fd)) }); err != nil {
		return fs.ErrClosed // the only reason; the os package does not export the error
	}
	return fnErr
}

// Inode returns the number that identifies the namespace, as in "net:[4026531840]".
func (n *NS) Inode() uint64 { return n.inode }

// Equal reports whether both handles are on the same namespace. It also works on
// closed handles.
func (n *NS) Equal(o *NS) bool {
	return o != nil && n.dev == o.dev && n.inode == o.inode
}

// Close closes the descriptor. A namespace without processes, mounts or descriptors is
// destroyed with all its content soon after. Further calls return an error that matches
// [fs.ErrClosed].
func (n *NS) Close() error { return n.file.Close() }

// Do runs fn inside the namespace and returns its error. If it cannot enter the
// namespace, it returns that error, which matches [fs.ErrClosed] after [NS.Close]. fn
// runs on a goroutine of its own that is locked to an OS thread; goroutines that fn
// starts are not in the namespace, but child processes are. Calls can be nested and
// made in parallel. A panic in fn, and the Goexit of testing.T.FailNow, continue in the
// caller.
//
// Only the process's own namespace can be entered without CAP_SYS_ADMIN. For another one the error then matches
// [fs.ErrPermission], which says nothing about what is inside.
//
// A thread that cannot return to its own namespace (which belongs to a user namespace
// in which the process has no capabilities) is terminated, never reused.
func (n *NS) Do(fn func() error) error {
	return nsthread.Run(func() error {
		if err := n.enter(); err != nil {
			return err
		}
		return fn()
	})
}

// Call is [NS.Do] for a function that does not change its thread. If the calling thread is in
// the namespace already, fn runs there: a change of threads costs more than most requests.
func (n *NS) Call(fn func() error) error {
	if !n.isCurrent() {
		return n.Do(fn)
	}
	return n.WithFd(func(int) error { return fn() })
}

// isCurrent reports whether the calling thread is in the namespace.
func (n *NS) isCurrent() bool {
	var here unix.Stat_t
	return unix.Stat(nsthread.Path, &here) == nil && here.Ino == n.inode
}

// enter moves the calling thread to the namespace.
func (n *NS) enter() error {
	switch err := n.WithFd(nsthread.Enter); {
	case errors.Is(err, unix.EPERM):
		return fmt.Errorf("enter network namespace %s, which needs CAP_SYS_ADMIN: %w", n.path, err)
	case err != nil:
		return fmt.Errorf("enter network namespace %s: %w", n.path, err)
	}
	return nil
}
