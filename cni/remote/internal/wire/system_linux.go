package wire

import (
	"cmp"
	"fmt"
	"io/fs"
	"net"
	"syscall"
)

func owner(info fs.FileInfo) (uid int, err error) { return int(info.Sys().(*syscall.Stat_t).Uid), nil }

func peer(conn *net.UnixConn) (uid int, err error) {
	err = control(conn, func(fd int) error {
		cred, err := syscall.GetsockoptUcred(fd, syscall.SOL_SOCKET, syscall.SO_PEERCRED)
		if err == nil {
			uid = int(cred.Uid)
		}
		return err
	})
	return uid, err
}

// HungUp reports whether the other end has closed the connection: an empty message fails then.
func HungUp(conn *net.UnixConn) bool {
	return control(conn, func(fd int) error { return syscall.Sendmsg(fd, nil, nil, nil, syscall.MSG_NOSIGNAL) }) != nil
}

func control(conn *net.UnixConn, fn func(fd int) error) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}

	closed := raw.Control(func(fd uintptr) { err = fn(int(fd)) })
	return cmp.Or(closed, err)
}

// identity distinguishes a namespace from a later one at the same path; "" if the path is absent. The
// kernel reuses inode numbers at once, so the inode's ctime is included.
func identity(netns string) string {
	var s syscall.Stat_t
	if syscall.Stat(netns, &s) != nil {
		return ""
	}
	return fmt.Sprintf("%d:%d:%d", s.Dev, s.Ino, s.Ctim.Nano())
}

// Volatile reports whether a reboot empties the directory.
func Volatile(dir string) bool {
	const tmpfsMagic = 0x01021994 // linux/magic.h
	var s syscall.Statfs_t
	return syscall.Statfs(dir, &s) == nil && s.Type == tmpfsMagic
}
