package nl

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// ChecksumOffload reports whether a link leaves the checksums of the packets that it sends to the hardware.
func (c *Conn) ChecksumOffload(link string) (bool, error) {
	value := ethtoolValue{command: unix.ETHTOOL_GTXCSUM}
	if err := c.exchange(func() error { return c.ethtool(link, &value) }); err != nil {
		return false, &Error{Op: "read checksum offload of link", Object: link, Err: err}
	}
	return value.data != 0, nil
}

// DisableChecksumOffload is "ethtool -K link tx off".
func (c *Conn) DisableChecksumOffload(link string) error {
	return c.write("disable checksum offload of link", link, func() error {
		return c.ethtool(link, &ethtoolValue{command: unix.ETHTOOL_STXCSUM})
	})
}

// ethtoolValue is struct ethtool_value of linux/ethtool.h.
type ethtoolValue struct{ command, data uint32 }

// ethtool uses the ioctl, because kernels can be built without the netlink interface.
func (c *Conn) ethtool(link string, value *ethtoolValue) error {
	request := struct {
		name  [unix.IFNAMSIZ]byte
		value *ethtoolValue
		_     [20]byte // the rest of struct ifreq
	}{value: value}
	copy(request.name[:unix.IFNAMSIZ-1], link)

	return c.ns.Call(func() error {
		fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer func() { _ = unix.Close(fd) }() // nothing is buffered

		_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), unix.SIOCETHTOOL, uintptr(unsafe.Pointer(&request)))
		if errno != 0 {
			return errno
		}
		return nil
	})
}
