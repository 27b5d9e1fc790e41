package cnitest

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// killTimeout is how long a process may take to exit after SIGKILL.
const killTimeout = 30 * time.Second

// stopProcesses sends SIGTERM, and SIGKILL after the grace period. It signals all processes at once, so that they do
// not see each other exit.
func (n *Namespace) stopProcesses(processes []Process, grace time.Duration) (err error) {
	handles := map[int]Process{} // by pidfd, so that a reused PID is never signalled
	defer func() {
		for fd := range handles {
			_ = unix.Close(fd)
		}
	}()

	for _, p := range processes {
		fd, e := unix.PidfdOpen(p.PID, 0)
		switch {
		case e == nil && n.holds(p.PID):
			handles[fd] = p
		case e == nil: // the PID was reused since the listing
			_ = unix.Close(fd)
		case !errors.Is(e, unix.ESRCH):
			err = errors.Join(err, fmt.Errorf("open %s: %w", p, e))
		}
	}

	for _, s := range []unix.Signal{unix.SIGTERM, unix.SIGKILL} {
		for fd, p := range handles {
			if e := unix.PidfdSendSignal(fd, s, nil, 0); e != nil && !errors.Is(e, unix.ESRCH) {
				err = errors.Join(err, fmt.Errorf("send %s to %s: %w", unix.SignalName(s), p, e))
			}
		}

		deadline := time.Now().Add(grace)
		for fd := range handles {
			if waitForExit(fd, time.Until(deadline)) {
				_ = unix.Close(fd)
				delete(handles, fd)
			}
		}
		grace = killTimeout
	}

	for _, p := range handles {
		err = errors.Join(err, fmt.Errorf("%s does not exit", p))
	}
	return err
}

// waitForExit reports whether the process behind a pidfd exits within limit.
func waitForExit(fd int, limit time.Duration) bool {
	deadline := time.Now().Add(limit)
	for {
		left := max(time.Until(deadline), 0)
		ready, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, int(left.Milliseconds()))
		if !errors.Is(err, unix.EINTR) {
			return ready > 0
		}
	}
}

// holders describes what keeps a network namespace alive: file descriptors and threads of any process, and sockets of
// this one.
func holders(inode uint64) (found []string) {
	nsLink := fmt.Sprintf("net:[%d]", inode)
	for _, pattern := range []string{"/proc/[0-9]*/fd/*", "/proc/[0-9]*/task/*/ns/net"} {
		paths, _ := filepath.Glob(pattern) // the pattern is well-formed
		for _, path := range paths {
			part := strings.Split(path, "/") // "", "proc", the PID, "fd" or "task", and its number
			pid, _ := strconv.Atoi(part[2])
			link, err := os.Readlink(path)
			switch {
			case err != nil:
			case part[3] == "fd" && link == nsLink:
				found = append(found, fmt.Sprintf("file descriptor %s, a handle on it, of %s", part[4], describeProcess(pid)))
			case link == nsLink:
				found = append(found, fmt.Sprintf("thread %s of %s", part[4], describeProcess(pid)))
			case pid == os.Getpid() && strings.HasPrefix(link, "socket:") && socketIn(part[4], inode):
				found = append(found, fmt.Sprintf("file descriptor %s, a socket in it, of %s", part[4], describeProcess(pid)))
			}
		}
	}
	return found
}

// socketIn reports whether this process's socket fd belongs to the network namespace with the given inode.
func socketIn(fd string, inode uint64) bool {
	number, err := strconv.Atoi(fd)
	if err != nil {
		return false
	}

	const getNamespace = 0x894c // SIOCGSKNS of linux/sockios.h
	ns, err := unix.IoctlRetInt(number, getNamespace)
	if err != nil {
		return false
	}
	defer func() { _ = unix.Close(ns) }()

	var stat unix.Stat_t
	return unix.Fstat(ns, &stat) == nil && stat.Ino == inode
}

// mayChangeNetwork reports whether the calling thread has CAP_NET_ADMIN, or cannot tell.
func mayChangeNetwork() bool {
	var sets [2]unix.CapUserData
	err := unix.Capget(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &sets[0])
	return err != nil || sets[0].Effective&(1<<unix.CAP_NET_ADMIN) != 0
}
