//go:build amd64 || arm64

package cnitest

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// call is a system call that a traced thread is about to make.
type call struct {
	tid, process int
	nr           int
	args         [6]uint64
}

// change returns the name of a change that outlives the process, or "". The kernel refuses calls with
// unreadable memory.
func (c call) change() (string, error) {
	c.modernize()
	switch c.nr {
	case unix.SYS_SENDTO, unix.SYS_SENDMSG, unix.SYS_SENDMMSG:
		return c.sent()
	case unix.SYS_WRITE, unix.SYS_PWRITE64, unix.SYS_WRITEV, unix.SYS_PWRITEV, unix.SYS_PWRITEV2:
		return c.written()
	case unix.SYS_FTRUNCATE, unix.SYS_FALLOCATE:
		return c.file("truncate", c.args[0]), nil
	case unix.SYS_COPY_FILE_RANGE:
		return c.file("write", c.args[2]), nil
	case unix.SYS_SENDFILE:
		return c.file("write", c.args[0]), nil
	case unix.SYS_SETSOCKOPT:
		return c.socketOption(), nil
	case unix.SYS_IOCTL:
		return c.control(), nil
	case unix.SYS_BPF:
		return c.bpf(), nil
	case unix.SYS_MOUNT:
		return "mount " + c.path(atCWD, c.args[1]), nil
	case unix.SYS_UMOUNT2:
		return "unmount " + c.path(atCWD, c.args[0]), nil
	case unix.SYS_MOVE_MOUNT:
		return "mount " + c.path(c.args[2], c.args[3]), nil
	}
	return c.named(), nil
}

// atCWD is AT_FDCWD in the register of an argument.
const atCWD = 1<<64 - 100

// named returns the change of a call that names files by paths.
func (c *call) named() string {
	a := c.args
	switch c.nr {
	case unix.SYS_OPENAT:
		return c.opened(a[2])
	case unix.SYS_OPENAT2:
		return c.opened(binary.NativeEndian.Uint64(append(c.memory(a[2], 8), make([]byte, 8)...)))
	case unix.SYS_MKDIRAT, unix.SYS_MKNODAT:
		return c.changes("create", c.path(a[0], a[1]), false)
	case unix.SYS_SYMLINKAT:
		return c.changes("symlink", c.path(a[1], a[2]), false)
	case unix.SYS_LINKAT:
		return c.changes("link", c.path(a[0], a[1]), true, c.path(a[2], a[3]))
	case unix.SYS_RENAMEAT, unix.SYS_RENAMEAT2:
		return c.changes("rename", c.path(a[0], a[1]), true, c.path(a[2], a[3]))
	case unix.SYS_UNLINKAT:
		return c.changes("remove", c.path(a[0], a[1]), true)
	case unix.SYS_TRUNCATE:
		return c.changes("truncate", c.path(atCWD, a[0]), true)
	}
	return ""
}

// opened returns the change that opening with these flags causes.
func (c *call) opened(flags uint64) string {
	path := c.path(c.args[0], c.args[1])
	switch {
	case !persistent(path) || strings.HasPrefix(path, "/proc/"):
		return ""
	case flags&unix.O_TMPFILE == unix.O_TMPFILE: // without a name, so it is deleted with the process
		return ""
	case flags&unix.O_CREAT != 0 && !c.exists(path):
		return "create " + path
	case flags&unix.O_TRUNC != 0:
		return "truncate " + path
	}
	return ""
}

// changes returns the name of a change to a file that must exist, or must not exist: otherwise the kernel
// refuses the call.
func (c *call) changes(verb, path string, there bool, to ...string) string {
	if c.exists(path) != there {
		return ""
	}
	return strings.Join(append([]string{verb, path}, to...), " ")
}

func (c *call) exists(path string) bool {
	_, err := os.Lstat(fmt.Sprintf("/proc/%d/root%s", c.tid, path))
	return err == nil
}

// written returns the name of a write to a file, a setting of the kernel, or a netlink socket.
func (c *call) written() (string, error) {
	path := c.descriptor(c.args[0])
	if strings.HasPrefix(path, "socket:") {
		return c.sent()
	}
	if strings.HasPrefix(path, "/proc/sys/") || persistent(path) && !strings.HasPrefix(path, "/proc/") {
		return "write " + path, nil
	}
	return "", nil
}

func (c *call) file(verb string, fd uint64) string {
	if path := c.descriptor(fd); persistent(path) {
		return verb + " " + path
	}
	return ""
}

// persistent reports whether a file outlives the process. Pipes and similar files have names without a slash.
func persistent(path string) bool {
	return strings.HasPrefix(path, "/") && !strings.HasPrefix(path, "/dev/") && !strings.HasPrefix(path, "/memfd:")
}

// descriptor returns the entry of an open file in /proc.
func (c *call) descriptor(fd uint64) string {
	link, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", c.tid, int32(fd)))
	return link
}

// path returns an absolute path from a directory descriptor and the address of a name.
func (c *call) path(dir, address uint64) string {
	name := c.text(address)
	if filepath.IsAbs(name) {
		return filepath.Clean(name)
	}
	base := c.descriptor(dir)
	if int32(dir) == unix.AT_FDCWD { // only 32 bits are used
		base, _ = os.Readlink(fmt.Sprintf("/proc/%d/cwd", c.tid))
	}
	return filepath.Join("/", base, name)
}

// socketOption returns the name of a change by the old iptables, which replaces whole tables
// (linux/netfilter_ipv4/ip_tables.h).
func (c *call) socketOption() string {
	const replace, ipv4, ipv6 = 64, 0, 41
	if c.args[2] != replace || c.args[1] != ipv4 && c.args[1] != ipv6 {
		return ""
	}
	table, _, _ := strings.Cut(string(c.memory(c.args[3], 32)), "\x00") // ipt_replace.name
	return "replace iptables table " + table
}

func (c *call) control() string {
	switch uint32(c.args[1]) {
	case unix.TUNSETIFF:
		return "TUNSETIFF"
	case unix.TUNSETPERSIST:
		return "TUNSETPERSIST"
	case unix.SIOCADDRT, unix.SIOCDELRT, unix.SIOCSIFFLAGS, unix.SIOCSIFADDR, unix.SIOCDIFADDR, unix.SIOCSIFNETMASK,
		unix.SIOCSIFMTU, unix.SIOCSIFNAME, unix.SIOCSIFHWADDR, unix.SIOCSARP, unix.SIOCDARP,
		unix.SIOCBRADDBR, unix.SIOCBRDELBR, unix.SIOCBRADDIF, unix.SIOCBRDELIF:
		return fmt.Sprintf("ioctl %#x", c.args[1])
	}
	return ""
}

func (c *call) bpf() string {
	switch c.args[0] {
	case unix.BPF_MAP_UPDATE_ELEM, unix.BPF_MAP_DELETE_ELEM, unix.BPF_OBJ_PIN,
		unix.BPF_PROG_ATTACH, unix.BPF_PROG_DETACH, unix.BPF_LINK_CREATE, unix.BPF_LINK_UPDATE, unix.BPF_LINK_DETACH:
		return fmt.Sprintf("bpf command %d", c.args[0])
	}
	return ""
}

// mostSent is the maximum size of one message that is read, in bytes; the kernel has a limit too.
const mostSent = 1 << 20

func (c *call) sent() (string, error) {
	protocol, err := c.netlink(c.args[0])
	if err != nil || protocol < 0 {
		return "", err
	}
	var changes []string
	for _, message := range c.messages() {
		changes = append(changes, netlinkChanges(protocol, message)...)
	}
	return strings.Join(summary(changes), ", "), nil
}

// netlink returns the netlink protocol of a socket of the process, -1 for other files.
func (c *call) netlink(fd uint64) (int, error) {
	process, err := unix.PidfdOpen(c.process, 0)
	if err != nil {
		return -1, gone(err)
	}
	defer func() { _ = unix.Close(process) }()
	socket, err := unix.PidfdGetfd(process, int(int32(fd)), 0)
	if err != nil {
		return -1, gone(err)
	}
	defer func() { _ = unix.Close(socket) }()
	domain, err := unix.GetsockoptInt(socket, unix.SOL_SOCKET, unix.SO_DOMAIN)
	if err != nil || domain != unix.AF_NETLINK {
		return -1, nil
	}
	return unix.GetsockoptInt(socket, unix.SOL_SOCKET, unix.SO_PROTOCOL)
}

// gone ignores errors of a process or descriptor that no longer exists. Other errors mean that the kernel
// forbids the access.
func gone(err error) error {
	if errors.Is(err, unix.ESRCH) || errors.Is(err, unix.EBADF) {
		return nil
	}
	return refused(fmt.Errorf("look at a socket: %w", err))
}

// messages returns the messages that the call sends.
func (c *call) messages() (all [][]byte) {
	a := c.args
	switch c.nr {
	case unix.SYS_SENDMSG:
		return [][]byte{c.header(a[1])}
	case unix.SYS_SENDMMSG:
		for i := range min(a[2], 64) {
			all = append(all, c.header(a[1]+i*64)) // sizeof(struct mmsghdr)
		}
		return all
	case unix.SYS_WRITEV, unix.SYS_PWRITEV, unix.SYS_PWRITEV2:
		return [][]byte{c.gather(a[1], a[2])}
	}
	return [][]byte{c.memory(a[1], a[2])}
}

// header reads the content of a struct msghdr.
func (c *call) header(address uint64) []byte {
	h := c.memory(address, 32)
	if len(h) < 32 {
		return nil
	}
	return c.gather(binary.NativeEndian.Uint64(h[16:]), binary.NativeEndian.Uint64(h[24:]))
}

// gather reads the content of an array of struct iovec.
func (c *call) gather(address, count uint64) []byte {
	vectors := c.memory(address, min(count, 1024)*16)
	var content []byte
	for ; len(vectors) >= 16 && len(content) < mostSent; vectors = vectors[16:] {
		content = append(content, c.memory(binary.NativeEndian.Uint64(vectors), binary.NativeEndian.Uint64(vectors[8:]))...)
	}
	return content
}

// memory reads the memory of the process, up to the first unreadable byte.
func (c *call) memory(address, size uint64) []byte {
	content := make([]byte, min(size, mostSent))
	file, err := os.Open(fmt.Sprintf("/proc/%d/mem", c.tid))
	if err != nil {
		return nil
	}
	defer func() { _ = file.Close() }()
	n, _ := file.ReadAt(content, int64(address))
	return content[:n]
}

// text reads a string that ends with a zero.
func (c *call) text(address uint64) string {
	text, _, _ := strings.Cut(string(c.memory(address, unix.PathMax)), "\x00")
	return text
}
