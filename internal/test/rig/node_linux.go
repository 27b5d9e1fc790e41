package rig

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/cni/cnitest"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// NewNode returns a node with addresses on an underlay, as for [Host.Join].
func NewNode(t testing.TB, underlay *cnitest.Underlay, addrs ...string) *Node {
	t.Helper()
	n := &Node{NS: NewNamespace(t), Dir: testenv.RealTempDir(t)}
	n.Do = n.NS.Do
	handle, err := cnitest.OpenNamespace(n.NS.Path())
	Must(t, err)
	h := HostOf(t, handle)
	defer h.Close()
	// A new namespace may inherit these from the machine, which would hide an agent that does not forward.
	h.Sysctl("net/ipv4/ip_forward", "0")
	h.Sysctl("net/ipv6/conf/all/forwarding", "0")
	h.Join(underlay, addrs...)

	// The log is not directly in Dir: in a directory above a watched file, each line would wake the agent.
	n.LogFile = filepath.Join(n.Dir, "var/log/agent.log")
	t.Cleanup(func() {
		log, err := os.ReadFile(n.LogFile)
		if err == nil && t.Failed() {
			t.Logf("log of the agent at %s:\n%s", addrs[0], log)
		}
	})
	return n
}

func dieWithThread(cmd *exec.Cmd) {
	cmd.SysProcAttr = cmp.Or(cmd.SysProcAttr, &syscall.SysProcAttr{})
	cmd.SysProcAttr.Pdeathsig = syscall.SIGKILL
}

// privateDirs returns the directories in which agents and plugins keep their files. Their parents are covered as a
// whole, because a mount point such as /opt/cni would have to be created on the machine.
func privateDirs() []string { return []string{"/etc", "/opt", "/run", "/var/lib", "/var/log"} }

// Isolate gives the processes of the node their own /etc, /opt, /run, /var/lib and /var/log, which are below Dir and
// start empty, and their own /sys.
func (n *Node) Isolate(t testing.TB) {
	t.Helper()
	work, err := os.Getwd()
	Must(t, err)
	cache, _ := os.UserCacheDir()             // without one, cnitest.Build uses the temporary directory
	temp := filepath.Dir(filepath.Dir(n.Dir)) // has the temporary directories of all tests
	kept := []string{
		temp, work, filepath.Join(cache, "cnikit"),
		"/etc/alternatives", "/etc/ld.so.cache", "/etc/protocols", // for tools such as iptables
	}
	mounts, err := netns.NewMounts(n.NS.Do, func() error { return cover(n.Dir, kept, temp) })
	if errors.Is(err, fs.ErrPermission) {
		testenv.Need(t, "a mount namespace for each node", err)
	}
	Must(t, err)
	t.Cleanup(mounts.Close)
	n.Do = func(fn func() error) error {
		return mounts.Do(func() error {
			if err := unix.Chdir(work); err != nil {
				return fmt.Errorf("enter %s on the node: %w", work, err)
			}
			return fn()
		})
	}
}

// LinkSys makes Dir/sys lead to the /sys of an isolated node, and so to its bpffs. A descriptor is the only way into
// another mount namespace that needs no mount on the machine, which a killed test would leave behind. Package
// extensiontest recognizes a node by this link.
func (n *Node) LinkSys(t testing.TB) {
	t.Helper()
	var sys *os.File
	Must(t, n.Do(func() (err error) {
		sys, err = os.Open("/sys")
		return err
	}))

	link := filepath.Join(n.Dir, "sys")
	t.Cleanup(func() { _, _ = os.Remove(link), sys.Close() })
	Must(t, os.Symlink(fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), sys.Fd()), link))
}

// cover mounts the private directories of root in the thread's new mount namespace. The kept paths stay visible, but
// only one of them stays writable.
func cover(root string, kept []string, writable string) error {
	slices.Sort(kept) // parents first
	for _, dir := range privateDirs() {
		if err := os.MkdirAll(root+dir, 0o755); err != nil {
			return err
		}
		for _, path := range kept {
			if !strings.HasPrefix(path, dir+"/") {
				continue
			}
			if err := keep(path, root+path, path == writable); err != nil {
				return err
			}
		}
		if err := bind(root+dir, dir); err != nil {
			return err
		}
	}
	// A user namespace may lack the permission for these, and then cannot pin eBPF objects either.
	_ = unix.Mount("sysfs", "/sys", "sysfs", unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, "")
	_ = unix.Mount("bpf", "/sys/fs/bpf", "bpf", 0, "")
	return nil
}

// keep mounts a file or directory, if it exists, at a new path.
func keep(path, at string, writable bool) error {
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err == nil && info.IsDir():
		err = os.MkdirAll(at, 0o755)
	case err == nil:
		if _, err = os.Stat(at); err != nil { // an existing file may belong to another mount
			// A parallel test's fork would inherit a descriptor for writing, and make a read-only remount fail.
			err = unix.Mknod(at, unix.S_IFREG|0o600, 0)
		}
	}
	if err != nil {
		return err
	}
	if err := bind(path, at); err != nil || writable {
		return err
	}
	return netns.RemountReadOnly(at)
}

func bind(from, to string) error {
	if err := unix.Mount(from, to, "", unix.MS_BIND|unix.MS_REC, ""); err != nil {
		return fmt.Errorf("mount %s on %s: %w", from, to, err)
	}
	return nil
}

// Enter makes cmd run in the container if the calling thread starts it. That thread must not be reused.
func (c Container) Enter(cmd *exec.Cmd) error {
	if err := c.mount(); err != nil {
		return fmt.Errorf("create the container's file system: %w", err)
	}

	for capability := range uintptr(64) {
		if c.Capabilities&(1<<capability) != 0 {
			continue
		}
		err := unix.Prctl(unix.PR_CAPBSET_DROP, capability, 0, 0, 0)
		if err != nil && !errors.Is(err, unix.EINVAL) { // the kernel has fewer than 64
			return fmt.Errorf("drop capability %d: %w", capability, err)
		}
	}

	cmd.Dir = "/"
	cmd.SysProcAttr = cmp.Or(cmd.SysProcAttr, &syscall.SysProcAttr{})
	cmd.SysProcAttr.Chroot = c.Root
	if c.User != 0 {
		cmd.SysProcAttr.Credential = &syscall.Credential{Uid: c.User}
	}
	return nil
}

// mount assembles the root file system in a new mount namespace.
func (c Container) mount() error {
	if err := unix.Unshare(unix.CLONE_NEWNS); err != nil {
		return err
	}
	if err := unix.Mount("tmpfs", c.Root, "tmpfs", 0, "mode=755"); err != nil {
		return err
	}

	// A runtime mounts a new sysfs, which lacks the node's bpffs.
	if err := keep("/sys", c.Root+"/sys", c.Privileged); err != nil {
		return err
	}
	_ = unix.Unmount(c.Root+"/sys/fs/bpf", unix.MNT_DETACH) // a node in a user namespace has none

	mounts := append([]Mount{
		{From: "/dev/null", To: "/dev/null"}, {From: "/proc", To: "/proc"},
		{From: "/proc/sys", To: "/proc/sys", ReadOnly: !c.Privileged},
	}, c.Mounts...)
	slices.SortStableFunc(mounts, func(a, b Mount) int { return cmp.Compare(a.To, b.To) }) // parents first
	for _, m := range mounts {
		at := c.Root + filepath.Join("/", m.To)
		if err := os.MkdirAll(filepath.Dir(at), 0o755); err != nil {
			return err
		}
		if err := keep(m.From, at, !m.ReadOnly); err != nil {
			return err
		}
	}

	if c.ReadOnly {
		return netns.RemountReadOnly(c.Root)
	}
	return nil
}
