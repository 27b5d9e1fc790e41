package cnitest

import (
	"fmt"
	"io/fs"
	"os"
	"strconv"
	"strings"
	"time"
)

// Process is a process in a namespace.
type Process struct {
	PID     int
	Command string // its arguments, separated by spaces
}

func (p Process) String() string { return fmt.Sprintf("process %d (%s)", p.PID, p.Command) }

// Processes returns the processes in this network namespace, by their entries in /proc,
// without the calling process. It does not find processes that only have a socket or a
// thread inside. A closed handle is an error that matches [fs.ErrClosed], because the
// kernel reuses the inode number of a deleted namespace.
func (n *Namespace) Processes() ([]Process, error) {
	if n.ns.Fd() < 0 {
		return nil, fmt.Errorf("list processes in %s: %w", n.name, fs.ErrClosed)
	}

	entries, err := os.ReadDir("/proc")
	if err != nil {
		return nil, fmt.Errorf("list processes in %s: %w", n.name, err)
	}

	var found []Process
	for _, entry := range entries {
		pid, err := strconv.Atoi(entry.Name())
		if err != nil || pid == os.Getpid() || !n.holds(pid) {
			continue
		}
		found = append(found, describeProcess(pid))
	}
	return found, nil
}

// holds reports whether a process is in the namespace. Zombies are not in any namespace.
func (n *Namespace) holds(pid int) bool {
	link, err := os.Readlink(fmt.Sprintf("/proc/%d/ns/net", pid))
	return err == nil && link == fmt.Sprintf("net:[%d]", n.ns.Inode())
}

// EndProcesses stops the processes in the namespace by PID. It sends SIGTERM to all, and
// SIGKILL to those still running after the grace period. It returns the processes that it found.
// The caller must still wait for its own children.
func (n *Namespace) EndProcesses(grace time.Duration) ([]Process, error) {
	found, err := n.Processes()
	if err != nil {
		return nil, err
	}

	if err := n.stopProcesses(found, grace); err != nil {
		return found, fmt.Errorf("kill processes in %s: %w", n.name, err)
	}
	return found, nil
}

func describeProcess(pid int) Process {
	cmdline, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	return Process{PID: pid, Command: strings.TrimSpace(strings.ReplaceAll(string(cmdline), "\x00", " "))}
}
