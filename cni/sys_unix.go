//go:build unix && !solaris && !illumos && !aix

package cni

import (
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
)

// guardStdout returns standard output and redirects file descriptor 1 to standard
// error. The returned descriptor is closed in child processes.
func guardStdout() (*os.File, error) {
	// ForkLock keeps a child from inheriting the descriptor before it is marked close-on-exec.
	syscall.ForkLock.RLock()
	fd, err := syscall.Dup(syscall.Stdout)
	if err == nil {
		syscall.CloseOnExec(fd)
	}
	syscall.ForkLock.RUnlock()
	if err != nil {
		return nil, fmt.Errorf("duplicate standard output: %w", err)
	}

	if err := dup2(syscall.Stderr, syscall.Stdout); err != nil {
		_ = syscall.Close(fd)
		return nil, fmt.Errorf("redirect standard output to standard error: %w", err)
	}
	return os.NewFile(uintptr(fd), "stdout"), nil
}

// ignoreBrokenPipes keeps the plugin running when a runtime has closed its standard
// error. Notify, unlike Ignore, is not inherited.
func ignoreBrokenPipes() { signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE) }

// isolate gives the process its own process group, and sends SIGTERM to the whole group
// when the command's context is canceled.
func isolate(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	dieWithParent(cmd.SysProcAttr)
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM) }
}

// killGroup kills what is left of a reaped process's group. The kernel does not reuse a
// process group ID while the group has members.
func killGroup(p *os.Process) { _ = syscall.Kill(-p.Pid, syscall.SIGKILL) }

// unread returns the text in a pipe without waiting, even after the deadline of the pipe.
func unread(pipe *os.File) []byte {
	text := make([]byte, 1<<20) // the default of fs.pipe-max-size
	n := 0
	if raw, err := pipe.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { n, _ = syscall.Read(int(fd), text) })
	}
	return text[:max(n, 0)]
}

func executable(info fs.FileInfo) bool { return info.Mode()&0o111 != 0 }

func executableSuffixes() []string { return []string{""} }
