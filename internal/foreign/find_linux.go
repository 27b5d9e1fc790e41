package foreign

import (
	"net"
	"syscall"

	"github.com/cnikit/cnikit/internal/nsthread"
)

const nsfsMagic = 0x6e736673 // NSFS_MAGIC, linux/magic.h

// Find returns the interface of that name in the network namespace at path. It finds nothing in a namespace that it
// cannot enter, and never the loopback interface, which no plugin creates or removes. If the name is free, l lacks only
// the index.
func Find(path, name string) (l Link, found bool) {
	var fsys syscall.Statfs_t
	if err := syscall.Statfs(path, &fsys); err != nil || fsys.Type != nsfsMagic { // don't open a FIFO or a device
		return Link{}, false
	}

	fd, err := syscall.Open(path, syscall.O_RDONLY|syscall.O_CLOEXEC, 0)
	if err != nil {
		return Link{}, false
	}
	defer syscall.Close(fd) //nolint:errcheck // opened for reading

	var namespace syscall.Stat_t
	if err := syscall.Fstat(fd, &namespace); err != nil {
		return Link{}, false
	}

	var links []net.Interface
	err = nsthread.Run(func() (err error) {
		if err = nsthread.Enter(fd); err == nil {
			links, err = net.Interfaces()
		}
		return err
	})
	if err != nil {
		return Link{}, false
	}

	l = Link{NetNS: path, Inode: namespace.Ino, Name: name}
	for _, link := range links {
		if link.Name == name && link.Flags&net.FlagLoopback == 0 {
			l.Index = link.Index
		}
	}
	return l, l.Index != 0
}
