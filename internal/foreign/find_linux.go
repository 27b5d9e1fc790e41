package foreign

import (
	"net"
	"runtime"
	"syscall"
)

const (
	threadNetNS = "/proc/thread-self/ns/net"
	nsfsMagic   = 0x6e736673 // NSFS_MAGIC, linux/magic.h
)

// Find returns the interface of that name in the network namespace at path. It finds nothing in a namespace that it
// cannot enter, and never the loopback interface, which no plugin creates or removes.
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

	links := make(chan []net.Interface, 1)
	go func() { links <- linksIn(fd) }()
	for _, link := range <-links {
		if link.Name == name && link.Flags&net.FlagLoopback == 0 {
			return Link{NetNS: path, Inode: namespace.Ino, Name: name, Index: link.Index}, true
		}
	}
	return Link{}, false
}

// linksIn lists the interfaces of an open namespace, or none after an error. It needs a goroutine of its own, which it
// leaves locked if the thread cannot return, so that the Go runtime ends the thread.
func linksIn(namespace int) []net.Interface {
	runtime.LockOSThread()
	if syscall.Gettid() == syscall.Getpid() { // /proc/PID/ns/net shows the main thread, so hold it and use another
		defer runtime.UnlockOSThread()

		links := make(chan []net.Interface, 1)
		go func() { links <- linksIn(namespace) }()
		return <-links
	}

	home, err := syscall.Open(threadNetNS, syscall.O_RDONLY|syscall.O_CLOEXEC, 0)
	if err != nil {
		runtime.UnlockOSThread()
		return nil
	}
	defer syscall.Close(home) //nolint:errcheck // opened for reading

	if !enter(namespace) {
		runtime.UnlockOSThread()
		return nil
	}

	links, _ := net.Interfaces()
	if enter(home) {
		runtime.UnlockOSThread()
	}
	return links
}

// enter moves the calling thread to an open network namespace, and reports whether it could.
func enter(namespace int) bool {
	_, _, errno := syscall.Syscall(sysSetns, uintptr(namespace), syscall.CLONE_NEWNET, 0)
	return errno == 0
}
