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
		return nil, fmt.Errorf("lead standard output to standard error: %w", err)
	}
	return os.NewFile(uintptr(fd), "stdout"), nil
}

// ignoreBrokenPipes keeps the plugin running when a runtime has closed its standard
// error. Notify, unlike Ignore, is not inherited.
func ignoreBrokenPipes() { signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE) }

// isolate puts the process into a group of its own and ends the whole group with
// SIGTERM when the context of the command ends.
func isolate(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	dieWithParent(cmd.SysProcAttr)
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGTERM) }
}

// killGroup ends the remaining processes in the group of a process that was waited for.
// The number of a group with members is not reused.
func killGroup(p *os.Process) { _ = syscall.Kill(-p.Pid, syscall.SIGKILL) }

// unread returns the text in a pipe without waiting, even after the deadline of the pipe.
func unread(pipe *os.File) []byte {
	text, n := make([]byte, 1<<20), 0 // the default of fs.pipe-max-size
	if raw, err := pipe.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { n, _ = syscall.Read(int(fd), text) })
	}
	return text[:max(n, 0)]
}

func executable(info fs.FileInfo) bool { return info.Mode()&0o111 != 0 }

func executableSuffixes() []string { return []string{""} }
