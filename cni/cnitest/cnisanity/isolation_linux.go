package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// noProc is the exit status of an init process that cannot mount /proc.
const noProc = 3

// marker is the environment variable that tells a child that it runs in its own namespaces.
// Its value is asRoot or asUser, a space, and the outer mount namespace. For the init process
// of a PID namespace, asFirst follows.
const (
	marker  = "CNISANITY_INSIDE"
	asRoot  = "root"
	asUser  = "user"
	asFirst = " first"
)

// isIsolated reports whether this process runs in its own namespaces. It compares the mount
// namespace instead of trusting the marker alone, because the next steps mount over directories.
func isIsolated() bool {
	_, outer, found := strings.Cut(strings.TrimSuffix(os.Getenv(marker), asFirst), " ")
	here, err := mountNamespace()
	return found && err == nil && here != outer
}

// isInit reports whether this is the first process of a PID namespace, which only starts
// the command.
func isInit() bool { return isIsolated() && strings.HasSuffix(os.Getenv(marker), asFirst) }

// unprivileged reports whether the process has privileges only in a user namespace.
func unprivileged() bool { return strings.HasPrefix(os.Getenv(marker), asUser+" ") }

func mountNamespace() (string, error) { return os.Readlink("/proc/self/ns/mnt") }

// enter runs the command in new network, mount and PID namespaces, plus a user namespace
// without root, and returns its exit status. It falls back to the machine's PID namespace
// if a new one cannot be created or cannot mount its own /proc.
func (c child) enter(ctx context.Context) (int, error) {
	runtime.LockOSThread() // the child gets a signal when this thread ends
	defer runtime.UnlockOSThread()

	status, err := c.enterAs(ctx, true /* newPIDNamespace */)
	if status == noProc || errors.Is(err, unix.EPERM) || errors.Is(err, unix.ENOSPC) {
		status, err = c.enterAs(ctx, false /* newPIDNamespace */)
	}
	return status, err
}

// enterAs tries as root first, if the process is root, and then in a user namespace.
func (c child) enterAs(ctx context.Context, newPIDNamespace bool) (int, error) {
	if os.Geteuid() == 0 {
		status, err := c.run(ctx, asRoot, newPIDNamespace)
		if !errors.Is(err, unix.EPERM) {
			return status, err
		}
	}
	return c.run(ctx, asUser, newPIDNamespace)
}

// run returns the exit status. An error that matches [unix.EPERM] means that the
// namespaces are not permitted.
func (c child) run(ctx context.Context, as string, newPIDNamespace bool) (int, error) {
	outer, err := mountNamespace()
	if err != nil {
		return exitUnable, err
	}

	mark := as + " " + outer
	attr := &syscall.SysProcAttr{Cloneflags: unix.CLONE_NEWNET | unix.CLONE_NEWNS, Pdeathsig: unix.SIGTERM}
	if newPIDNamespace {
		mark += asFirst
		attr.Cloneflags |= unix.CLONE_NEWPID
	}
	if as == asUser {
		attr.Cloneflags |= unix.CLONE_NEWUSER
		attr.UidMappings = []syscall.SysProcIDMap{{ContainerID: 0, HostID: os.Geteuid(), Size: 1}}
		attr.GidMappings = []syscall.SysProcIDMap{{ContainerID: 0, HostID: os.Getegid(), Size: 1}}
	}
	return c.reexec(ctx, mark, attr)
}

// reexec runs this executable again with mark in the marker variable, and returns its exit status.
func (c child) reexec(ctx context.Context, mark string, attr *syscall.SysProcAttr) (int, error) {
	own, err := os.Executable()
	if err != nil {
		return exitUnable, err
	}

	cmd := exec.CommandContext(ctx, own, c.args...)
	cmd.Cancel = func() error { return cmd.Process.Signal(unix.SIGTERM) }
	cmd.WaitDelay = 20 * time.Second
	cmd.Stdin = bytes.NewReader(c.config)
	cmd.Stdout, cmd.Stderr = c.stdout, c.stderr
	cmd.Env = append(os.Environ(), marker+"="+mark)
	cmd.SysProcAttr = attr

	if err := cmd.Start(); err != nil {
		return exitUnable, explainRefusal(err)
	}

	err = cmd.Wait()
	var exit *exec.ExitError
	status := cmd.ProcessState.ExitCode() // -1 if a signal killed it
	if err == nil || (errors.As(err, &exit) && status >= 0) {
		return status, nil
	}
	return exitUnable, fmt.Errorf("test run ended early: %w", err)
}

// runInit acts as PID 1: it mounts /proc for its namespace and runs the command there. When
// it exits, the kernel kills all other processes, including daemons. It does not reap
// orphans; there are few, and they go away with it.
func (c child) runInit(ctx context.Context) (int, error) {
	if err := makeMountsPrivate(); err != nil {
		return exitUnable, err
	}
	const flags = unix.MS_NOSUID | unix.MS_NODEV | unix.MS_NOEXEC
	if err := unix.Mount("proc", "/proc", "proc", flags, ""); err != nil {
		return noProc, nil
	}

	runtime.LockOSThread() // as in enter
	defer runtime.UnlockOSThread()
	return c.reexec(ctx, strings.TrimSuffix(os.Getenv(marker), asFirst), &syscall.SysProcAttr{Pdeathsig: unix.SIGTERM})
}

// makeMountsPrivate makes later mounts invisible to other namespaces.
func makeMountsPrivate() error {
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
		return fmt.Errorf("keep mounts private: %w\n%s", err, fixHint())
	}
	return nil
}

// explainRefusal explains why the namespaces are not available, with a fix.
func explainRefusal(err error) error {
	if errors.Is(err, unix.ENOSPC) {
		err = fmt.Errorf("the kernel's namespace limit is reached: %w", err)
	}
	return fmt.Errorf("create namespaces for the plugin: %w\n%s", err, fixHint())
}

// fixHint names the sysctls that forbid namespaces on this machine, and says how to proceed.
func fixHint() string {
	var b strings.Builder
	for _, setting := range []struct{ name, refuses, allow string }{
		{"user/max_user_namespaces", "0", "15000"},
		{"user/max_net_namespaces", "0", "15000"},
		{"user/max_mnt_namespaces", "0", "15000"},
		{"kernel/unprivileged_userns_clone", "0", "1"},
		{"kernel/apparmor_restrict_unprivileged_userns", "1", "0"},
	} {
		value, err := os.ReadFile("/proc/sys/" + setting.name)
		name := strings.ReplaceAll(setting.name, "/", ".")
		if err == nil && strings.TrimSpace(string(value)) == setting.refuses {
			fmt.Fprintf(&b, "the kernel has %s=%s; allow namespaces with: sudo sysctl -w %s=%s\n",
				name, setting.refuses, name, setting.allow)
		}
	}

	b.WriteString(
		"or run it as root, which needs no user namespace: sudo cnisanity …; in a container it needs --privileged")
	return b.String()
}

// hideMachine keeps the plugin from seeing or changing the machine's state and logs. It
// mounts empty directories over hiddenDirs and the directories in state, visible only to this
// process and its children. The paths in needed stay visible.
func hideMachine(state, needed []string) error {
	if err := makeMountsPrivate(); err != nil {
		return err
	}
	if err := hideDevices(); err != nil {
		return err
	}

	here, err := os.Getwd()
	if err != nil {
		return err
	}
	for _, dir := range hiddenDirs() {
		if err := hide(dir, needed); err != nil && !errors.Is(err, unix.ENOENT) {
			return fmt.Errorf("hide %s of this machine: %w\n%s", dir, err, fixHint())
		}
	}
	for _, dir := range state {
		if err := hideState(dir, needed); err != nil {
			return fmt.Errorf("flag -dir: %s: %w", dir, err)
		}
	}

	// Enter the working directory again, or the plugin could still write to the hidden one.
	if os.Chdir(here) != nil {
		if err := os.Chdir("/"); err != nil {
			return err
		}
	}
	return os.MkdirAll(os.TempDir(), 0o755)
}

// hideDevices mounts a sysfs for this process's network namespace. The machine's /sys shows
// the machine's devices, and lets any namespace change them. If the kernel refuses a new
// sysfs, the old one is made read-only.
func hideDevices() error {
	const flags = unix.MS_NOSUID | unix.MS_NODEV | unix.MS_NOEXEC
	err := unix.Mount("sysfs", "/sys", "sysfs", flags, "")
	if err == nil {
		return nil
	}

	only := unix.MountAttr{Attr_set: unix.MOUNT_ATTR_RDONLY}
	if readOnly := unix.MountSetattr(unix.AT_FDCWD, "/sys", unix.AT_RECURSIVE, &only); readOnly != nil && !unprivileged() {
		return fmt.Errorf("hide /sys of this machine: %w\n%s", errors.Join(err, readOnly), fixHint())
	}
	return nil // without root, it is not writable anyway
}

// hideState creates a directory, or hides the existing one.
func hideState(dir string, needed []string) error {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	if there, err := resolvePath(dir); err == nil {
		return hide(there, needed)
	}

	within := func(parent string) bool { return strings.HasPrefix(dir, parent+"/") }
	if slices.ContainsFunc(hiddenDirs(), within) && !slices.ContainsFunc(needed, within) {
		return os.MkdirAll(dir, 0o755)
	}
	return fmt.Errorf("does not exist; create it first (only directories under %s are created automatically)",
		strings.Join(hiddenDirs(), ", "))
}

// hide mounts an empty directory over an existing one, and makes the needed parts visible
// in it; it does nothing if the whole directory is needed.
func hide(dir string, needed []string) error {
	kept := map[string]int{}
	defer func() {
		for _, fd := range kept {
			_ = unix.Close(fd)
		}
	}()

	// Open the needed paths before the tmpfs covers them.
	for _, path := range needed {
		path, err := resolvePath(path)
		if err == nil && path == dir {
			return nil
		}
		if err != nil || !strings.HasPrefix(path, dir+"/") {
			continue // a missing path is reported where it is needed
		}

		fd, err := unix.Open(path, unix.O_PATH|unix.O_CLOEXEC, 0)
		if err != nil {
			return fmt.Errorf("keep %s: %w", path, err)
		}
		if old, ok := kept[path]; ok {
			_ = unix.Close(old)
		}
		kept[path] = fd
	}

	links := linksOnTheWay(dir, needed)

	mode := "mode=755"
	if filepath.Base(dir) == "tmp" {
		mode = "mode=1777"
	}
	if err := unix.Mount("cnisanity", dir, "tmpfs", unix.MS_NOSUID|unix.MS_NODEV, mode); err != nil {
		return err
	}

	for _, path := range slices.Sorted(maps.Keys(kept)) { // a directory comes before its content
		if err := showAgain(kept[path], path); err != nil {
			return fmt.Errorf("keep %s: %w", path, err)
		}
	}
	return restoreLinks(links)
}

// linksOnTheWay returns the symbolic links below dir through which the paths lead, with their final targets.
func linksOnTheWay(dir string, paths []string) map[string]string {
	links := map[string]string{}
	for _, path := range paths {
		for path, _ = filepath.Abs(path); path != filepath.Dir(path); path = filepath.Dir(path) {
			parent, _ := resolvePath(filepath.Dir(path)) // if this fails, so does the next
			target, err := resolvePath(path)
			link := filepath.Join(parent, filepath.Base(path))
			if err == nil && link != target && strings.HasPrefix(link, dir+"/") {
				links[link] = target
			}
		}
	}
	return links
}

// restoreLinks creates the links that are not visible again as part of a directory.
func restoreLinks(links map[string]string) error {
	for link, target := range links {
		if err := os.MkdirAll(filepath.Dir(link), 0o755); err != nil {
			return err
		}
		if err := os.Symlink(target, link); err != nil && !errors.Is(err, os.ErrExist) {
			return err
		}
	}
	return nil
}

// showAgain mounts an open file or directory at its old path.
func showAgain(fd int, path string) error {
	old := fmt.Sprintf("/proc/self/fd/%d", fd)
	info, err := os.Stat(old)
	if err != nil {
		return err
	}

	if err := createMountPoint(path, info.IsDir()); err != nil {
		return err
	}
	return unix.Mount(old, path, "", unix.MS_BIND|unix.MS_REC, "")
}

// createMountPoint leaves an existing path alone: inside a directory that is visible again, it is the user's real file.
func createMountPoint(path string, isDir bool) error {
	if isDir {
		return os.MkdirAll(path, 0o755)
	}
	if _, err := os.Lstat(path); err == nil {
		return nil
	}

	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return os.WriteFile(path, nil, 0o600)
}

// resolvePath returns the path of a directory without symbolic links.
func resolvePath(path string) (string, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return "", err
	}
	return filepath.EvalSymlinks(path)
}
