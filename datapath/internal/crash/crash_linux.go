//go:build !loong64 && !riscv64

package crash

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"sync/atomic"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// setFilter sets a seccomp filter that takes the action before each step and each system call in others. Stops at all
// system calls would be too slow in a guest. The architectures in the build constraint do not have renameat.
func setFilter(action uint32, flags uintptr, others ...uint32) (listener uintptr, err error) {
	const load, equal, ret = unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, unix.BPF_JMP | unix.BPF_JEQ, unix.BPF_RET
	stopAt := func(values ...uint32) (code []unix.SockFilter) {
		for _, value := range values {
			code = append(code, unix.SockFilter{Code: equal, K: value, Jf: 1}, unix.SockFilter{Code: ret, K: action})
		}
		return code
	}
	allow := unix.SockFilter{Code: ret, K: unix.SECCOMP_RET_ALLOW}
	code := slices.Concat(
		[]unix.SockFilter{{Code: load}}, // the number of the call
		stopAt(unix.SYS_MKDIRAT, unix.SYS_RENAMEAT, unix.SYS_RENAMEAT2, unix.SYS_UNLINKAT,
			unix.SYS_SYMLINKAT, unix.SYS_FCHOWNAT),
		stopAt(others...),
		[]unix.SockFilter{{Code: equal, K: unix.SYS_BPF, Jt: 1}, allow, {Code: load, K: 16}}, // its first argument
		stopAt(unix.BPF_OBJ_PIN, unix.BPF_LINK_CREATE, unix.BPF_LINK_UPDATE, unix.BPF_LINK_DETACH),
		stopAt(unix.BPF_PROG_ATTACH, unix.BPF_PROG_DETACH, unix.BPF_MAP_UPDATE_ELEM, unix.BPF_MAP_DELETE_ELEM),
		[]unix.SockFilter{allow},
	)
	filter := unix.SockFprog{Len: uint16(len(code)), Filter: &code[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags,
		uintptr(unsafe.Pointer(&filter)))
	if errno != 0 {
		return 0, fmt.Errorf("set seccomp filter: %w", errno)
	}
	return listener, nil
}

// StopAtSteps makes the calling thread, which must be the main thread, stop for [Trace] before each step.
// Netlink requests are steps, too.
func StopAtSteps() error {
	_, err := setFilter(unix.SECCOMP_RET_TRACE, 0, unix.SYS_SENDTO)
	return err
}

// Trace runs a command that calls [StopAtSteps], and calls fn while the command waits before a step.
// It ignores the exit status. The caller's goroutine must be locked to its thread.
func Trace(cmd *exec.Cmd, fn func()) error {
	cmd.SysProcAttr = &syscall.SysProcAttr{Ptrace: true}
	if err := cmd.Start(); err != nil {
		return err
	}
	defer func() { _ = cmd.Process.Kill() }()
	pid := cmd.Process.Pid
	var status unix.WaitStatus
	if _, err := unix.Wait4(pid, &status, 0, nil); err != nil {
		return fmt.Errorf("wait for the start: %w", err)
	}
	if err := unix.PtraceSetOptions(pid, unix.PTRACE_O_TRACESECCOMP|unix.PTRACE_O_EXITKILL); err != nil {
		return fmt.Errorf("set ptrace options: %w", err)
	}
	for signal := 0; status.Stopped(); {
		_ = unix.PtraceCont(pid, signal) // fails after a kill
		if _, err := unix.Wait4(pid, &status, 0, nil); err != nil {
			return fmt.Errorf("wait for a step: %w", err)
		}
		signal = int(status.StopSignal())
		if status.TrapCause() == unix.PTRACE_EVENT_SECCOMP {
			signal = 0
			fn()
		}
	}
	_ = cmd.Wait() // for the output
	return nil
}

// KillAt sends SIGKILL to the calling process before its nth step on any thread, counted from 1.
// Calls of the result are steps, too. If n is 0, the process is never killed.
func KillAt(n int) (step func(), err error) {
	if n == 0 {
		return func() {}, nil
	}
	var steps atomic.Int64
	step = func() {
		if steps.Add(1) == int64(n) {
			_ = unix.Kill(os.Getpid(), unix.SIGKILL)
		}
	}
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_TSYNC |
		unix.SECCOMP_FILTER_FLAG_TSYNC_ESRCH
	listener, err := setFilter(unix.SECCOMP_RET_USER_NOTIF, flags)
	if err != nil {
		return nil, err
	}
	go supervise(listener, step)
	return step, nil
}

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
