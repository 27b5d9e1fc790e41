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

// change describes the system call if its effect outlives the process, and returns "" otherwise. Unreadable arguments
// are no concern, because the kernel refuses such a call.
func (c call) change() (string, error) {
	c.modernize()
	switch c.nr {
	case unix.SYS_SENDTO, unix.SYS_SENDMSG, unix.SYS_SENDMMSG:
		return c.describeSend()
	case unix.SYS_WRITE, unix.SYS_PWRITE64, unix.SYS_WRITEV, unix.SYS_PWRITEV, unix.SYS_PWRITEV2:
		return c.describeWrite()
	case unix.SYS_FTRUNCATE, unix.SYS_FALLOCATE:
		return c.describeFileChange("truncate", c.args[0]), nil
	case unix.SYS_COPY_FILE_RANGE:
		return c.describeFileChange("write", c.args[2]), nil
	case unix.SYS_SENDFILE:
		return c.describeFileChange("write", c.args[0]), nil
	case unix.SYS_SETSOCKOPT:
		return c.socketOption(), nil
	case unix.SYS_IOCTL:
		return c.describeIoctl(), nil
	case unix.SYS_BPF:
		return c.bpf(), nil
	case unix.SYS_MOUNT:
		return "mount " + c.path(atCWD, c.args[1]), nil
	case unix.SYS_UMOUNT2:
		return "unmount " + c.path(atCWD, c.args[0]), nil
	case unix.SYS_MOVE_MOUNT:
		return "mount " + c.path(c.args[2], c.args[3]), nil
	}
	return c.describePathCall(), nil
}

// atCWD is AT_FDCWD (-100) as it appears in a 64-bit argument register.
const atCWD = 1<<64 - 100

// describePathCall describes the change made by a system call that takes file paths.
func (c *call) describePathCall() string {
	const existingPath, newPath = true, false // what the call requires of its first path
	a := c.args
	switch c.nr {
	case unix.SYS_OPENAT:
		return c.describeOpen(a[2])
	case unix.SYS_OPENAT2:
		flags := append(c.readMemory(a[2], 8), make([]byte, 8)...) // open_how.flags, padded in case of a short read
		return c.describeOpen(binary.NativeEndian.Uint64(flags))
	case unix.SYS_MKDIRAT, unix.SYS_MKNODAT:
		return c.describePathChange("create", c.path(a[0], a[1]), newPath)
	case unix.SYS_SYMLINKAT:
		return c.describePathChange("symlink", c.path(a[1], a[2]), newPath)
	case unix.SYS_LINKAT:
		return c.describePathChange("link", c.path(a[0], a[1]), existingPath, c.path(a[2], a[3]))
	case unix.SYS_RENAMEAT, unix.SYS_RENAMEAT2:
		return c.describePathChange("rename", c.path(a[0], a[1]), existingPath, c.path(a[2], a[3]))
	case unix.SYS_UNLINKAT:
		return c.describePathChange("remove", c.path(a[0], a[1]), existingPath)
	case unix.SYS_TRUNCATE:
		return c.describePathChange("truncate", c.path(atCWD, a[0]), existingPath)
	}
	return ""
}

// describeOpen describes the change made by opening a file with these flags.
func (c *call) describeOpen(flags uint64) string {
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

// describePathChange describes a change to path. It returns "" if the file's existence differs from mustExist, because
// the kernel then refuses the call.
func (c *call) describePathChange(verb, path string, mustExist bool, to ...string) string {
	if c.exists(path) != mustExist {
		return ""
	}
	return strings.Join(append([]string{verb, path}, to...), " ")
}

func (c *call) exists(path string) bool {
	_, err := os.Lstat(fmt.Sprintf("/proc/%d/root%s", c.tid, path))
	return err == nil
}

// describeWrite describes a write to a file, a sysctl or a netlink socket.
func (c *call) describeWrite() (string, error) {
	path := c.descriptor(c.args[0])
	if strings.HasPrefix(path, "socket:") {
		return c.describeSend()
	}

	isFile := persistent(path) && !strings.HasPrefix(path, "/proc/")
	if isFile || strings.HasPrefix(path, "/proc/sys/") {
		return "write " + path, nil
	}
	return "", nil
}

func (c *call) describeFileChange(verb string, fd uint64) string {
	if path := c.descriptor(fd); persistent(path) {
		return verb + " " + path
	}
	return ""
}

// persistent reports whether a file outlives the process. Pipes and similar files have names without a slash.
func persistent(path string) bool {
	return strings.HasPrefix(path, "/") && !strings.HasPrefix(path, "/dev/") && !strings.HasPrefix(path, "/memfd:")
}

// descriptor returns the target of a file descriptor's link in /proc.
func (c *call) descriptor(fd uint64) string {
	link, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", c.tid, int32(fd)))
	return link
}

// path returns an absolute path from a directory descriptor and the address of a name.
func (c *call) path(dir, address uint64) string {
	name := c.readString(address)
	if filepath.IsAbs(name) {
		return filepath.Clean(name)
	}

	base := c.descriptor(dir)
	if int32(dir) == unix.AT_FDCWD { // only 32 bits are used
		base, _ = os.Readlink(fmt.Sprintf("/proc/%d/cwd", c.tid))
	}
	return filepath.Join("/", base, name)
}

// socketOption describes a setsockopt call by iptables-legacy, which replaces whole tables
// (linux/netfilter_ipv4/ip_tables.h).
func (c *call) socketOption() string {
	const replace, ipv4, ipv6 = 64, 0, 41
	ipLevel := c.args[1] == ipv4 || c.args[1] == ipv6
	if !ipLevel || c.args[2] != replace {
		return ""
	}

	table, _, _ := strings.Cut(string(c.readMemory(c.args[3], 32)), "\x00") // ipt_replace.name
	return "replace iptables table " + table
}

func (c *call) describeIoctl() string {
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

// maxMessageSize limits how many bytes of one message the tracer reads; the kernel has a limit too.
const maxMessageSize = 1 << 20

func (c *call) describeSend() (string, error) {
	protocol, err := c.netlinkProtocol(c.args[0])
	if err != nil || protocol < 0 {
		return "", err
	}

	var changes []string
	for _, message := range c.messages() {
		changes = append(changes, netlinkChanges(protocol, message)...)
	}
	return strings.Join(summary(changes), ", "), nil
}

// netlinkProtocol returns the netlink protocol of a socket of the process, -1 for other files.
func (c *call) netlinkProtocol(fd uint64) (int, error) {
	process, err := unix.PidfdOpen(c.process, 0)
	if err != nil {
		return -1, ignoreGone(err)
	}
	defer func() { _ = unix.Close(process) }()

	socket, err := unix.PidfdGetfd(process, int(int32(fd)), 0)
	if err != nil {
		return -1, ignoreGone(err)
	}
	defer func() { _ = unix.Close(socket) }()

	domain, err := unix.GetsockoptInt(socket, unix.SOL_SOCKET, unix.SO_DOMAIN)
	if err != nil || domain != unix.AF_NETLINK {
		return -1, nil
	}
	return unix.GetsockoptInt(socket, unix.SOL_SOCKET, unix.SO_PROTOCOL)
}

// ignoreGone ignores errors of a process or descriptor that no longer exists. Other errors mean that the kernel
// forbids the access.
func ignoreGone(err error) error {
	if errors.Is(err, unix.ESRCH) || errors.Is(err, unix.EBADF) {
		return nil
	}
	return markUnsupported(fmt.Errorf("inspect socket: %w", err))
}

// messages returns the messages that the call sends.
func (c *call) messages() (all [][]byte) {
	a := c.args
	switch c.nr {
	case unix.SYS_SENDMSG:
		return [][]byte{c.readMsghdr(a[1])}
	case unix.SYS_SENDMMSG:
		for i := range min(a[2], 64) {
			all = append(all, c.readMsghdr(a[1]+i*64)) // sizeof(struct mmsghdr)
		}
		return all
	case unix.SYS_WRITEV, unix.SYS_PWRITEV, unix.SYS_PWRITEV2:
		return [][]byte{c.readIovecs(a[1], a[2])}
	}
	return [][]byte{c.readMemory(a[1], a[2])}
}

// readMsghdr reads the payload of a struct msghdr, from its msg_iov and msg_iovlen.
func (c *call) readMsghdr(address uint64) []byte {
	h := c.readMemory(address, 32)
	if len(h) < 32 {
		return nil
	}
	return c.readIovecs(binary.NativeEndian.Uint64(h[16:]), binary.NativeEndian.Uint64(h[24:]))
}

// readIovecs concatenates the buffers of an array of struct iovec, which has 16 bytes per entry.
func (c *call) readIovecs(address, count uint64) []byte {
	vectors := c.readMemory(address, min(count, 1024)*16)
	var content []byte
	for ; len(vectors) >= 16 && len(content) < maxMessageSize; vectors = vectors[16:] {
		base, length := binary.NativeEndian.Uint64(vectors), binary.NativeEndian.Uint64(vectors[8:])
		content = append(content, c.readMemory(base, length)...)
	}
	return content
}

// readMemory reads the memory of the process, up to the first unreadable byte.
func (c *call) readMemory(address, size uint64) []byte {
	content := make([]byte, min(size, maxMessageSize))
	file, err := os.Open(fmt.Sprintf("/proc/%d/mem", c.tid))
	if err != nil {
		return nil
	}
	defer func() { _ = file.Close() }()

	n, _ := file.ReadAt(content, int64(address))
	return content[:n]
}

// readString reads a NUL-terminated string.
func (c *call) readString(address uint64) string {
	text, _, _ := strings.Cut(string(c.readMemory(address, unix.PathMax)), "\x00")
	return text
}
