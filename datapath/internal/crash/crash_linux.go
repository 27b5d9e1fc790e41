//go:build !loong64 && !riscv64

package crash

import (
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"
)

// filter returns a seccomp filter that notifies before each step and each system call in others. Stopping at every
// system call would be too slow in a VM. The architectures that the build constraint excludes have no renameat.
func filter(others []uint32) []unix.SockFilter {
	const load, equal, ret = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, unix.BPF_JMP | unix.BPF_JEQ, unix.BPF_RET
	allow := unix.SockFilter{Code: ret, K: unix.SECCOMP_RET_ALLOW}
	notify := unix.SockFilter{Code: ret, K: unix.SECCOMP_RET_USER_NOTIF}
	stopAt := func(values ...uint32) (code []unix.SockFilter) {
		for _, value := range values {
			code = append(code, unix.SockFilter{Code: equal, K: value, Jf: 1}, notify)
		}
		return code
	}

	return slices.Concat(
		[]unix.SockFilter{{Code: load}}, // the system call number
		stopAt(unix.SYS_MKDIRAT, unix.SYS_RENAMEAT, unix.SYS_RENAMEAT2, unix.SYS_UNLINKAT,
			unix.SYS_SYMLINKAT, unix.SYS_FCHOWNAT),
		stopAt(others...),
		[]unix.SockFilter{{Code: equal, K: unix.SYS_BPF, Jt: 1}, allow, {Code: load, K: 16}}, // its first argument
		stopAt(unix.BPF_OBJ_PIN, unix.BPF_LINK_CREATE, unix.BPF_LINK_UPDATE, unix.BPF_LINK_DETACH),
		stopAt(unix.BPF_PROG_ATTACH, unix.BPF_PROG_DETACH, unix.BPF_MAP_UPDATE_ELEM, unix.BPF_MAP_DELETE_ELEM),
		[]unix.SockFilter{allow},
	)
}

// Kill sends SIGKILL to the calling process.
func Kill() { _ = unix.Kill(os.Getpid(), unix.SIGKILL) }

// Before pauses the calling process before its nth step on any thread, counted from 1, and calls fn. The system calls
// in others and calls to the returned function are steps, too. fn must not take a step. If n is 0, fn is never called.
func Before(n int, fn func(), others ...uint32) (step func(), err error) {
	if n == 0 {
		return func() {}, nil
	}

	var steps atomic.Int64
	step = func() {
		if steps.Add(1) == int64(n) {
			fn()
		}
	}

	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_TSYNC |
		unix.SECCOMP_FILTER_FLAG_TSYNC_ESRCH
	code := filter(others)
	program := unix.SockFprog{Len: uint16(len(code)), Filter: &code[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags,
		uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return nil, fmt.Errorf("set seccomp filter: %w", errno)
	}

	go supervise(listener, step)
	return step, nil
}

// supervise calls step for each seccomp notification, and then lets the system call continue.
func supervise(listener uintptr, step func()) {
	for {
		var call [10]uint64 // struct seccomp_notif, which begins with an ID
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_RECV,
			uintptr(unsafe.Pointer(&call))); errno != 0 {
			continue
		}

		step()

		reply := struct {
			id, _    uint64
			_, flags uint32
		}{id: call[0], flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
		_, _, _ = unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&reply)))
	}
}
