//go:build amd64 || arm64

package cnitest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// tracer traces one command, on one thread: the kernel identifies a tracer by its thread.
type tracer struct {
	at      moment
	leader  int             // the process that was started
	threads map[int]*thread // by thread ID: all known threads that are alive
	status  unix.WaitStatus // of the leader
	reaped  bool            // the leader was reaped; its PID may have been reused
	ending  bool            // all threads were killed; new ones are killed when they appear
	done    traced
}

// thread is the tracer's record of one traced thread.
type thread struct {
	process    int
	call       call // the most recent system call
	restarting bool // the kernel will restart it
	killAfter  bool // kill the thread after this call
}

// traceOn runs [trace] on a thread that do chooses, such as a thread inside a namespace.
func traceOn(ctx context.Context, do func(func() error) error, c command, at moment) (done *traced, err error) {
	err = do(func() (err error) {
		if childless() {
			done, err = trace(ctx, c, at)
		} else { // keep this thread occupied, so that the nested do picks another
			done, err = traceOn(ctx, do, c, at)
		}
		return err
	})
	return done, err
}

// childless reports whether the thread has no child processes. The tracer would wait for those, too.
func childless() bool {
	const look = unix.WEXITED | unix.WNOHANG | unix.WNOWAIT | unix.WALL | unix.WNOTHREAD
	return errors.Is(unix.Waitid(unix.P_ALL, 0, nil, look, nil), unix.ECHILD)
}

// trace runs the command until it ends or reaches the moment, then kills all of its processes, including
// daemons. It needs a locked thread without children. The error matches [errors.ErrUnsupported] if tracing is
// not possible here.
func trace(ctx context.Context, c command, at moment) (*traced, error) {
	t := &tracer{at: at, threads: map[int]*thread{}}
	if err := t.run(ctx, c); err != nil {
		return nil, fmt.Errorf("trace %s: %w", c.path, err)
	}
	if t.done.killed {
		return &t.done, nil
	}
	return &t.done, ctx.Err()
}

// run traces the command until it exits or is killed at t.at, and stores the outcome in t.done.
func (t *tracer) run(ctx context.Context, c command) error {
	if err := ctx.Err(); err != nil {
		return err
	}

	out, err := openStreams(c.stdin)
	defer out.close()
	if err != nil {
		return err
	}

	if t.leader, err = startTraced(c, out); err != nil {
		return err
	}
	if err := t.follow(ctx); err != nil {
		return err
	}

	t.done.exit = t.status.ExitStatus()
	if t.done.stdout, err = out.read(unix.Stdout); err != nil {
		return err
	}
	t.done.stderr, err = out.read(unix.Stderr)
	return err
}

// follow handles ptrace stops until every thread has exited. Canceling ctx kills the leader, and its exit kills all
// other threads.
func (t *tracer) follow(ctx context.Context) error {
	handle, err := unix.PidfdOpen(t.leader, 0)
	if err != nil {
		t.killAll()
	} else {
		defer func() { _ = unix.Close(handle) }()
		stopWatching := context.AfterFunc(ctx, func() { _ = unix.PidfdSendSignal(handle, unix.SIGKILL, nil, 0) })
		defer stopWatching()
	}

	// Keep waiting after a failure, so that the killed threads are reaped.
	failed := err
	for {
		var status unix.WaitStatus
		tid, err := unix.Wait4(-1, &status, unix.WALL|unix.WNOTHREAD, nil)
		switch {
		case errors.Is(err, unix.EINTR):
			continue
		case errors.Is(err, unix.ECHILD):
			return failed
		case err != nil:
			return errors.Join(failed, err)
		}

		if err := t.handleStatus(tid, status); err != nil {
			failed = errors.Join(failed, err)
			t.killAll()
		}
	}
}

// killAll kills all threads. Unknown threads are killed when they appear.
func (t *tracer) killAll() {
	t.ending = true
	if !t.reaped {
		_ = unix.Kill(t.leader, unix.SIGKILL)
	}
	for tid := range t.threads {
		_ = unix.Kill(tid, unix.SIGKILL)
	}
}

// startTraced starts the command and returns its PID. A child can request tracing only with PTRACE_TRACEME, which
// loses stops by SIGSTOP. We therefore detach it with SIGSTOP, and attach again with PTRACE_SEIZE.
func startTraced(c command, out streams) (int, error) {
	pid, err := syscall.ForkExec(c.path, []string{c.path}, &syscall.ProcAttr{
		Env:   c.env,
		Files: []uintptr{out[0].Fd(), out[1].Fd(), out[2].Fd()},
		Sys:   &syscall.SysProcAttr{Ptrace: true, Setpgid: true, Pdeathsig: syscall.SIGKILL},
	})
	if err != nil {
		return 0, markUnsupported(err)
	}

	if err := seize(pid); err != nil {
		_ = unix.Kill(pid, unix.SIGKILL)
		_, _ = await(pid)
		return 0, markUnsupported(err)
	}
	return pid, nil
}

// seize switches a new child from PTRACE_TRACEME to PTRACE_SEIZE, and lets it continue. [startTraced] says why.
func seize(pid int) error {
	status, err := await(pid)
	if err != nil {
		return err
	}
	if !status.Stopped() || status.StopSignal() != unix.SIGTRAP {
		return fmt.Errorf("the process does not stop at its start: status %#x", int(status))
	}

	if err := ptrace(unix.PTRACE_DETACH, pid, 0, uintptr(unix.SIGSTOP)); err != nil {
		return err
	}
	const options = unix.PTRACE_O_EXITKILL | unix.PTRACE_O_TRACESYSGOOD | unix.PTRACE_O_TRACEEXEC |
		unix.PTRACE_O_TRACECLONE | unix.PTRACE_O_TRACEFORK | unix.PTRACE_O_TRACEVFORK
	if err := ptrace(unix.PTRACE_SEIZE, pid, 0, options); err != nil {
		return err
	}
	return unix.Kill(pid, unix.SIGCONT)
}

func await(pid int) (status unix.WaitStatus, err error) {
	for {
		_, err = unix.Wait4(pid, &status, unix.WALL, nil)
		if !errors.Is(err, unix.EINTR) {
			return status, err
		}
	}
}

// markUnsupported makes the errors of a kernel or a sandbox that forbids tracing match [errors.ErrUnsupported].
func markUnsupported(err error) error {
	if errors.Is(err, unix.EPERM) || errors.Is(err, unix.ENOSYS) || errors.Is(err, unix.EIO) {
		return fmt.Errorf("%w: ptrace: %w", errors.ErrUnsupported, err)
	}
	return err
}

func ptrace(request, tid int, addr, data uintptr) error {
	_, _, errno := unix.Syscall6(unix.SYS_PTRACE, uintptr(request), uintptr(tid), addr, data, 0, 0)
	if errno != 0 {
		return fmt.Errorf("ptrace request %#x of %s: %w", request, programName(tid), errno)
	}
	return nil
}

// programName returns the name of the executable of a thread from /proc.
func programName(tid int) string {
	exe, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", tid))
	if err != nil {
		return fmt.Sprintf("thread %d", tid)
	}
	return filepath.Base(exe)
}

// streams are files in memory: they need no reader while the command runs, and daemons cannot keep them open.
type streams [3]*os.File

func openStreams(stdin []byte) (s streams, err error) {
	for i := range s {
		fd, err := unix.MemfdCreate("stream", unix.MFD_CLOEXEC)
		if err != nil {
			return s, fmt.Errorf("create standard streams: %w", err)
		}
		s[i] = os.NewFile(uintptr(fd), "stream")
	}

	if _, err = s[0].Write(stdin); err == nil {
		_, err = s[0].Seek(0, io.SeekStart)
	}
	return s, err
}

func (s streams) read(i int) ([]byte, error) {
	return io.ReadAll(io.NewSectionReader(s[i], 0, math.MaxInt64))
}

func (s streams) close() {
	for _, file := range s {
		_ = file.Close() // safe for a nil file
	}
}

// syscallStop is the signal with which PTRACE_O_TRACESYSGOOD marks system calls.
const syscallStop = unix.SIGTRAP | 0x80

// handleStatus handles a wait4 status. It ignores ESRCH, because a killed thread's exit is reported next.
func (t *tracer) handleStatus(tid int, status unix.WaitStatus) error {
	if status.Exited() || status.Signaled() {
		delete(t.threads, tid)
		if tid == t.leader {
			t.status = status
			t.reaped = true
			t.killAll()
		}
		return nil
	}

	if err := t.handleStop(tid, status); err != nil && !errors.Is(err, unix.ESRCH) {
		return err
	}
	return nil
}

// handleStop handles a stopped thread, and continues it.
func (t *tracer) handleStop(tid int, status unix.WaitStatus) error {
	if err := t.register(tid); err != nil {
		return err
	}
	if t.ending {
		return unix.Kill(tid, unix.SIGKILL)
	}

	sig, event := status.StopSignal(), int(status)>>16
	switch {
	case sig == syscallStop:
		if err := t.handleSyscall(tid); err != nil || t.ending {
			return err
		}
	case event == unix.PTRACE_EVENT_STOP && sig != unix.SIGTRAP:
		return ptrace(unix.PTRACE_LISTEN, tid, 0, 0) // stopped until SIGCONT, as without a tracer
	case event == unix.PTRACE_EVENT_EXEC:
		if err := t.handleExec(tid); err != nil {
			return err
		}
	case event == 0:
		return ptrace(unix.PTRACE_SYSCALL, tid, 0, uintptr(sig)) // a signal is pending for it
	}
	return ptrace(unix.PTRACE_SYSCALL, tid, 0, 0)
}

func (t *tracer) register(tid int) error {
	if t.threads[tid] != nil {
		return nil
	}

	process, err := processOf(tid)
	if err != nil {
		return err
	}
	t.threads[tid] = &thread{process: process}
	return nil
}

// handleExec forgets the old ID of a thread that called exec, because the thread continues under its process's PID.
func (t *tracer) handleExec(tid int) error {
	former, err := unix.PtraceGetEventMsg(tid)
	if err != nil {
		return fmt.Errorf("ptrace: %w", err)
	}

	if int(former) != tid {
		delete(t.threads, int(former))
	}
	*t.threads[tid] = thread{process: t.threads[tid].process}
	return nil
}

// handleSyscall handles a thread's entry to or exit from a system call.
func (t *tracer) handleSyscall(tid int) error {
	info, err := syscallInfo(tid)
	if err != nil {
		return err
	}

	thread := t.threads[tid]
	if info.op == syscallExit {
		thread.restarting = restarts(info.nr)
		if thread.killAfter && !thread.restarting {
			t.done.killed = true
			t.killAll()
		}
		return nil
	}

	if info.arch != nativeArch {
		return fmt.Errorf("%w: %s is not a %d-bit program",
			errors.ErrUnsupported, programName(tid), unsafe.Sizeof(uintptr(0))*8)
	}
	made := call{tid: tid, process: thread.process, nr: int(info.nr), args: info.args}
	if thread.restarting && made == thread.call {
		return nil // a restarted call is already counted
	}
	thread.call = made
	thread.killAfter = false

	what, err := made.change()
	if err != nil || what == "" {
		return err
	}
	t.done.changes = append(t.done.changes, change{by: programName(tid), what: what})

	if len(t.done.changes) != t.at.number {
		return nil
	}
	thread.killAfter = t.at.after
	if !thread.killAfter {
		t.done.killed = true
		t.killAll()
	}
	return nil
}

// restarts reports whether the kernel repeats a call with this return value, such as a call that waits for a
// lock.
func restarts(returned uint64) bool {
	const sys, noIntr, noHand, block = 512, 513, 514, 516 // ERESTART…, linux/errno.h
	return slices.Contains([]int64{sys, noIntr, noHand, block}, -int64(returned))
}

// ptraceInfo is struct ptrace_syscall_info (linux/ptrace.h).
type ptraceInfo struct {
	op   uint8
	_    [3]byte
	arch uint32
	_    [2]uint64 // instruction and stack pointer
	nr   uint64    // at the end of a call: its return value
	args [6]uint64
	_    uint64
}

// Values of info.op.
const (
	syscallEntry = 1
	syscallExit  = 2
)

// syscallInfo describes the system call that a thread is entering or leaving. It needs Linux 5.3.
func syscallInfo(tid int) (ptraceInfo, error) {
	var i ptraceInfo
	_, _, errno := unix.Syscall6(unix.SYS_PTRACE, unix.PTRACE_GET_SYSCALL_INFO, uintptr(tid),
		unsafe.Sizeof(i), uintptr(unsafe.Pointer(&i)), 0, 0)
	switch {
	case errno != 0:
		return ptraceInfo{}, markUnsupported(fmt.Errorf("ptrace: %w", errno))
	case i.op != syscallEntry && i.op != syscallExit:
		return ptraceInfo{}, fmt.Errorf("ptrace: unknown kind of system call stop %d", i.op)
	}
	return i, nil
}

// processOf returns the PID of a thread's process, or ESRCH if the thread is gone.
func processOf(tid int) (int, error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", tid))
	if errors.Is(err, os.ErrNotExist) {
		return 0, unix.ESRCH
	}
	if err != nil {
		return 0, err
	}

	_, rest, _ := strings.Cut(string(status), "\nTgid:")
	var process int
	if _, err := fmt.Sscan(rest, &process); err != nil {
		return 0, fmt.Errorf("read /proc/%d/status: %w", tid, err)
	}
	return process, nil
}
