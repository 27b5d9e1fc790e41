package nl

import (
	"errors"
	"net/netip"
	"os"

	"golang.org/x/sys/unix"
)

// NamespaceAddrs returns the addresses of global scope in the network namespace at a path, and none if that is a plain
// file. It does not enter the namespace, so it needs no CAP_SYS_ADMIN. The namespace gets an ID in this one, as those
// of veth peers do.
func (c *Conn) NamespaceAddrs(path string) ([]netip.Addr, error) {
	const anyID = -1
	var id int
	err := c.exchange(func() error {
		file, err := os.OpenFile(path, os.O_RDONLY|unix.O_NONBLOCK, 0)
		if err != nil {
			return err
		}
		defer func() { _ = file.Close() }()

		fd := int(file.Fd())
		if err := c.plain.SetNetNsIdByFd(fd, anyID); err != nil && !errors.Is(err, unix.EEXIST) {
			return err
		}
		id, err = c.plain.GetNetNsIdByFd(fd)
		return err
	})
	if errors.Is(err, unix.EINVAL) {
		return nil, nil
	}
	if err != nil {
		return nil, &Error{Op: "identify", Object: "network namespace " + path, Err: err}
	}
	return c.addrsByID(uint32(id), "addresses in "+path)
}
