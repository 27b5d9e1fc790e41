package rig

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/cnikit/cnikit/cni/cnitest"
)

// A Node is a network namespace for agents and plugins. Package overlaytest and the agent's tests build on it.
type Node struct {
	NS      *cnitest.Namespace
	Dir     string // for its files
	LogFile string // of its agents; a failed test shows it

	// Do calls a function on a thread in the node. Processes that it starts stay there.
	Do func(func() error) error
}

// NewNamespace returns a namespace that ends with the test. Unlike a [Host] it has the kernel's defaults, and no socket
// keeps it alive after Remove.
func NewNamespace(t testing.TB) *cnitest.Namespace {
	t.Helper()
	ns, err := cnitest.NewNamespace()
	Must(t, err)
	t.Cleanup(func() { _ = ns.Remove() })
	return ns
}

// Logged prepares a program whose output goes to the log.
func (n *Node) Logged(t testing.TB, program string, args ...string) *cnitest.Cmd {
	t.Helper()
	Must(t, os.MkdirAll(filepath.Dir(n.LogFile), 0o700))
	log, err := os.OpenFile(n.LogFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	Must(t, err)
	t.Cleanup(func() { _ = log.Close() })
	cmd := n.NS.Command(context.WithoutCancel(t.Context()), program, args...) // later cleanups may still need it
	cmd.Stdout, cmd.Stderr = log, log
	return cmd
}

// A Container limits the files and capabilities of a process as a runtime does. It is no security boundary.
type Container struct {
	Root         string // an empty directory, which stays empty
	Mounts       []Mount
	ReadOnly     bool   // the root file system
	Privileged   bool   // /proc/sys and /sys are writable
	Capabilities uint64 // a bit for each
	User         uint32
}

// A Mount puts a file or directory into a [Container].
type Mount struct {
	From, To string
	ReadOnly bool
}

// A Process is an agent that [Node.Launch] has started.
type Process struct {
	*exec.Cmd
	done chan struct{}
	err  error // valid after done
}

// Launch starts a process in the node. It is killed when the test ends, even by a panic or a timeout.
func (n *Node) Launch(t testing.TB, cmd *cnitest.Cmd) *Process {
	t.Helper()
	p := &Process{Cmd: cmd.Cmd, done: make(chan struct{})}
	dieWithThread(p.Cmd)
	started := make(chan struct{})
	go func() {
		defer close(p.done)
		p.err = n.Do(func() error {
			if err := p.Start(); err != nil {
				return err
			}
			close(started)
			return p.Cmd.Wait()
		})
	}()
	select {
	case <-started:
	case <-p.done:
		if p.Process == nil {
			t.Fatalf("start %s: %v", p.Path, p.err)
		}
	}
	t.Cleanup(func() {
		_ = p.Process.Kill()
		<-p.done
	})
	return p
}

// Wait is [exec.Cmd.Wait], but may be called again.
func (p *Process) Wait() error {
	<-p.done
	return p.err
}

// Ended reports whether the process has ended.
func (p *Process) Ended() bool {
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

// Stop sends SIGTERM, as an init system does, and requires the exit code 0.
func (p *Process) Stop(t testing.TB) {
	t.Helper()
	if !p.end(t, syscall.SIGTERM).Success() {
		t.Fatalf("after SIGTERM, %s has ended with %v; want the exit code 0", p.Path, p.ProcessState)
	}
}

// Kill sends SIGKILL, and requires that the process has run until then.
func (p *Process) Kill(t testing.TB) {
	t.Helper()
	if p.end(t, syscall.SIGKILL).Exited() {
		t.Fatalf("before SIGKILL, %s has ended with %v", p.Path, p.ProcessState)
	}
}

func (p *Process) end(t testing.TB, signal os.Signal) *os.ProcessState {
	t.Helper()
	if err := p.Process.Signal(signal); err != nil {
		t.Fatalf("end %s: %v", p.Path, err)
	}
	Await(t, p.Path+" has ended", p.Ended)
	return p.ProcessState
}
