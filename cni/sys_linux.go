package cni

import (
	"errors"
	"fmt"
	"io/fs"
	"syscall"
)

const (
	nsfsMagic  = 0x6e736673 // NSFS_MAGIC, linux/magic.h
	nsGetType  = 0xb703     // NS_GET_NSTYPE, linux/nsfs.h; since Linux 4.11
	ownNetNS   = "/proc/thread-self/ns/net"
	openNSFlag = syscall.O_RDONLY | syscall.O_CLOEXEC
)

// inspectNetNS returns the kind of path. A file outside nsfs is not opened: the path may
// be a FIFO or a device.
func inspectNetNS(path string) (netnsKind, error) {
	var fsys syscall.Statfs_t
	err := ignoringEINTR(func() error { return syscall.Statfs(path, &fsys) })
	switch {
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENOTDIR), errors.Is(err, syscall.ENAMETOOLONG):
		return netnsAbsent, nil
	case err != nil:
		return 0, fmt.Errorf("statfs: %w", err)
	case int64(fsys.Type) != nsfsMagic: //nolint:unconvert // the type depends on the architecture
		return netnsNone, nil
	}

	fd, err := syscall.Open(path, openNSFlag, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return netnsAbsent, nil
	}
	if err != nil {
		return 0, fmt.Errorf("open: %w", err)
	}
	defer syscall.Close(fd) //nolint:errcheck // opened for reading

	return kindOfNamespace(fd)
}

// kindOfNamespace tells whether an open nsfs file is our own network namespace, another one, or of another type.
func kindOfNamespace(fd int) (netnsKind, error) {
	kind, _, errno := syscall.Syscall(syscall.SYS_IOCTL, uintptr(fd), nsGetType, 0)
	// ENOTTY means that the kernel lacks this ioctl. A namespace of another type still has a
	// different inode from ours.
	if errno != 0 && errno != syscall.ENOTTY {
		return 0, fmt.Errorf("get namespace type: %w", errno)
	}
	if errno == 0 && kind != syscall.CLONE_NEWNET {
		return netnsNone, nil
	}

	var its, own syscall.Stat_t
	if err := syscall.Fstat(fd, &its); err != nil {
		return 0, fmt.Errorf("stat: %w", err)
	}
	if err := syscall.Stat(ownNetNS, &own); err != nil {
		return 0, fmt.Errorf("stat %s: %w", ownNetNS, err)
	}

	if its.Dev == own.Dev && its.Ino == own.Ino {
		return netnsOwn, nil
	}
	return netnsOther, nil
}

func ignoringEINTR(call func() error) error {
	for {
		if err := call(); err != syscall.EINTR { //nolint:errorlint // a system call returns it bare
			return err
		}
	}
}

// dieWithParent makes the kernel kill the process when the thread that started it exits. If a
// plugin is killed during an ADD, its delegate must not race with the DEL that follows.
func dieWithParent(attr *syscall.SysProcAttr) { attr.Pdeathsig = syscall.SIGKILL }

func dup2(from, to int) error { return syscall.Dup3(from, to, 0) }
