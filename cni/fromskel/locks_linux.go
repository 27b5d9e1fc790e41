package fromskel

import (
	"bytes"
	"os"
	"slices"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/callbacks"
)

// handOverLocks releases the file locks that the executable's last callback has left to the end of the process, because
// the next one would wait for them forever. The returned function records those of the next.
//
// The locks of the final callback stay: a child process may have inherited them. In a program that serves many calls
// nothing is released, because a lock could belong to another goroutine.
func handOverLocks(h *callbacks.History) (record func()) {
	if !h.Executable {
		return func() {}
	}

	for _, fd := range h.Locks {
		_ = unix.Flock(fd, unix.LOCK_UN) // fails if it has been closed since
	}

	others := lockedDescriptors()
	return func() {
		h.Locks = slices.DeleteFunc(lockedDescriptors(), func(fd int) bool { return slices.Contains(others, fd) })
	}
}

// lockedDescriptors returns the descriptors that hold a lock of flock(2). See proc_pid_fdinfo(5).
func lockedDescriptors() (locked []int) {
	const dir = "/proc/self/fdinfo/"
	entries, _ := os.ReadDir(dir) // without /proc, no lock is released
	for _, entry := range entries {
		info, _ := os.ReadFile(dir + entry.Name())
		if fd, err := strconv.Atoi(entry.Name()); err == nil && bytes.Contains(info, []byte(" FLOCK ")) {
			locked = append(locked, fd)
		}
	}
	return locked
}
