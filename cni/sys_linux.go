package cni

import (
	"errors"
	"fmt"
	"io/fs"
	"syscall"

	"github.com/cnikit/cnikit/internal/document"
)

const (
	nsfsMagic  = 0x6e736673 // NSFS_MAGIC, linux/magic.h
	nsGetType  = 0xb703     // NS_GET_NSTYPE, linux/nsfs.h; since Linux 4.11
	ownNetNS   = "/proc/thread-self/ns/net"
	openNSFlag = syscall.O_RDONLY | syscall.O_CLOEXEC
)

// netnsID identifies a network namespace.
type netnsID struct{ dev, ino uint64 }

func netnsIDOf(st *syscall.Stat_t) netnsID {
	return netnsID{uint64(st.Dev), st.Ino} //nolint:unconvert // the type depends on the architecture
}

// inspectNetNS returns the kind of path. A request opens each path once, but compares it with the calling thread every
// time, because a wrapper may have moved to another namespace.
func inspectNetNS(memo *document.Memo, path string) (netnsKind, error) {
	id, ok := document.Recall[netnsID](memo, []byte(path))
	if !ok {
		var err error
		switch id, err = identifyNetNS(path); {
		case errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENOTDIR), errors.Is(err, syscall.ENAMETOOLONG):
			return netnsAbsent, nil
		case errors.Is(err, errNoNetNS):
			return netnsNone, nil
		case err != nil:
			return 0, err
		}
		memo.Remember([]byte(path), id)
	}

	var own syscall.Stat_t
	if err := syscall.Stat(ownNetNS, &own); err != nil {
		return 0, fmt.Errorf("stat %s: %w", ownNetNS, err)
	}
	if id == netnsIDOf(&own) {
		return netnsOwn, nil
	}
	return netnsOther, nil
}

var errNoNetNS = errors.New("not a network namespace")

// identifyNetNS returns the network namespace at path. A file outside nsfs is not opened: the path may be a FIFO or a
// device.
func identifyNetNS(path string) (netnsID, error) {
	var fsys syscall.Statfs_t
	if err := ignoringEINTR(func() error { return syscall.Statfs(path, &fsys) }); err != nil {
		return netnsID{}, fmt.Errorf("statfs: %w", err)
	}
	if int64(fsys.Type) != nsfsMagic { //nolint:unconvert // the type depends on the architecture
		return netnsID{}, errNoNetNS
	}

	fd, err := syscall.Open(path, openNSFlag, 0)
	if err != nil {
		return netnsID{}, fmt.Errorf("open: %w", err)
	}
	defer syscall.Close(fd) //nolint:errcheck // opened for reading

	kind, _, errno := syscall.Syscall(syscall.SYS_IOCTL, uintptr(fd), nsGetType, 0)
	// ENOTTY means that the kernel lacks this ioctl. A namespace of another type still has a
	// different inode from ours.
	if errno != 0 && errno != syscall.ENOTTY {
		return netnsID{}, fmt.Errorf("get namespace type: %w", errno)
	}
	if errno == 0 && kind != syscall.CLONE_NEWNET {
		return netnsID{}, errNoNetNS
	}

	var st syscall.Stat_t
	if err := syscall.Fstat(fd, &st); err != nil {
		return netnsID{}, fmt.Errorf("stat: %w", err)
	}
	return netnsIDOf(&st), nil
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
