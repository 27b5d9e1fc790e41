package chain

import (
	"bytes"
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// identify returns the identity of the network namespace at a path, nil if it cannot be read.
func identify(path string) *identity {
	ns, err := netns.Open(path)
	if err != nil {
		return nil
	}
	defer ns.Close() //nolint:errcheck // opened for reading
	return identityOf(ns)
}

func identityOf(ns *netns.NS) *identity {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return nil
	}

	id := &identity{Boot: string(bytes.TrimSpace(boot)), Inode: ns.Inode()}
	_ = ns.Call(func() (err error) { // the cookie is optional
		id.Cookie, err = ownCookie()
		return err
	})
	return id
}

// inodeAt returns the inode number of the file at a path, or 0.
func inodeAt(path string) uint64 {
	var file unix.Stat_t
	if unix.Stat(path, &file) != nil {
		return 0
	}
	return file.Ino
}

// ownCookie returns the cookie of the calling thread's network namespace.
func ownCookie() (uint64, error) {
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}
	defer unix.Close(fd) //nolint:errcheck // nothing was sent
	return unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_NETNS_COOKIE)
}

// namespaceEnded reports whether next is a network namespace, and no visible namespace has the attachment.
func (f hostRefs) namespaceEnded(next string) bool {
	if !f.absentFrom(next) {
		return false
	}

	found, err := f.foundAt(f.netns, byAddress)
	pathGone := errors.Is(err, fs.ErrNotExist) || errors.Is(err, netns.ErrNotNetNS)
	if found || (err != nil && !pathGone) {
		return false
	}

	// A container keeps running if its netns path is removed, so search the namespaces of all processes.
	processes, _ := filepath.Glob("/proc/[0-9]*/ns/net") // the pattern is valid
	seen := map[string]bool{}
	for _, path := range processes {
		name, err := os.Readlink(path)
		if err != nil || seen[name] {
			continue
		}

		found, err := f.foundAt(path, byMAC)
		if found || errors.Is(err, unix.EPERM) { // a namespace that we cannot enter may be the container's
			return false
		}
		seen[name] = err == nil
	}
	return true
}

// absentFrom reports whether the path of a new ADD leads to a network namespace without the attachment.
func (f hostRefs) absentFrom(path string) bool {
	found, err := f.foundAt(path, byName)
	return err == nil && !found
}

// A match says how much evidence ties an interface to the attachment. It depends on how we reached the namespace.
type match int

const (
	byName    match = iota // the path of the new ADD: the name is enough
	byAddress              // the path of the cached ADD, which another container may have now: name and address
	byMAC                  // any other path
)

// foundAt reports whether the namespace at path is the attachment's. It compares identities, and looks at the
// interfaces if that is inconclusive.
func (f hostRefs) foundAt(path string, required match) (found bool, err error) {
	ns, err := netns.Open(path)
	if err != nil {
		return false, err
	}
	defer ns.Close() //nolint:errcheck // opened for reading

	if same, known := f.identity.compare(identityOf(ns)); known {
		return same, nil
	}

	err = ns.Call(func() error {
		links, err := net.Interfaces()
		found = slices.ContainsFunc(links, func(link net.Interface) bool { return f.matchesLink(link, required) })
		return err
	})
	return found, err
}

// matchesLink reports whether link is the attachment's interface. It must run in the link's namespace.
func (f hostRefs) matchesLink(link net.Interface, required match) bool {
	switch {
	case link.Flags&net.FlagLoopback != 0: // every namespace has it, and the plugin loopback sets it up
		return required == byName && link.Name == f.ifName && link.Flags&net.FlagUp != 0
	case f.hasMAC(link):
		return true
	case link.Name != f.ifName || required == byMAC:
		return false
	case required == byName || len(f.ips) == 0:
		return true
	}

	addrs, err := link.Addrs()
	return err != nil || slices.ContainsFunc(addrs, func(addr net.Addr) bool {
		return slices.ContainsFunc(f.ips, func(ip cni.IP) bool { return ip.Address.String() == addr.String() })
	})
}

// paired reports whether the host has a veth or netkit device with this name. When in doubt, it returns true. It uses
// netlink, because the link is usually gone, and an ioctl would then make the kernel run modprobe.
func paired(name string) bool {
	if len(name) >= unix.IFNAMSIZ { // a result may list anything as an interface
		return false
	}

	conn, err := nl.Open()
	if err != nil {
		return true
	}
	defer conn.Close()

	link, err := conn.Link(name)
	if err != nil {
		return !errors.Is(err, nl.ErrNotFound)
	}
	return link.Type() == "veth" || link.Type() == "netkit"
}
