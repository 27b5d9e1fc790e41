package cnitest

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/moby/sys/mountinfo"
	"github.com/vishvananda/netlink"

	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// newMounts creates a mount namespace from this process's mounts, and lets fn change it. If the kernel allows, its
// /sys shows the node's devices.
func newMounts(node *Namespace, fn func() error) (*netns.Mounts, error) {
	return netns.NewMounts(node.Do, func() error {
		showDevices()
		return fn()
	})
}

// showDevices mounts a sysfs for the thread's network namespace on /sys, and restores the old submounts on top of it.
// If that is not permitted, the old /sys stays.
func showDevices() {
	points, err := mountPoints("/sys")
	if err != nil {
		return
	}

	// Open the submounts first, because the new sysfs will cover them.
	old := map[string]int{}
	for _, point := range points {
		if _, stacked := old[point]; stacked || point == "/sys" {
			continue
		}
		if fd, err := unix.Open(point, unix.O_PATH|unix.O_CLOEXEC, 0); err == nil {
			old[point] = fd
		}
	}

	const flags = unix.MS_NOSUID | unix.MS_NODEV | unix.MS_NOEXEC
	err = unix.Mount("sysfs", "/sys", "sysfs", flags, "")
	for _, point := range slices.Sorted(maps.Keys(old)) { // parents first
		fd := old[point]
		if err == nil {
			_ = unix.Mount(fmt.Sprintf("/proc/self/fd/%d", fd), point, "", unix.MS_BIND, "")
		}
		_ = unix.Close(fd)
	}
}

func mountReadOnly(dirs []string) error {
	for _, dir := range dirs {
		if err := unix.Mount(dir, dir, "", unix.MS_BIND|unix.MS_REC, ""); err != nil {
			return fmt.Errorf("bind mount %s: %w", dir, err)
		}

		err := unix.MountSetattr(unix.AT_FDCWD, dir, unix.AT_RECURSIVE, &unix.MountAttr{Attr_set: unix.MOUNT_ATTR_RDONLY})
		if errors.Is(err, unix.ENOSYS) { // before Linux 5.12
			err = netns.RemountReadOnly(dir)
		}
		if err != nil {
			return fmt.Errorf("make %s read-only: %w", dir, err)
		}
	}
	return nil
}

// mountSmallTmpfs mounts an empty 1 MB tmpfs on each directory.
func mountSmallTmpfs(dirs []string) error {
	for _, dir := range dirs {
		if err := unix.Mount("cnitest", dir, "tmpfs", unix.MS_NOSUID|unix.MS_NODEV, "size=1m,mode=0755"); err != nil {
			return fmt.Errorf("mount tmpfs on %s: %w", dir, err)
		}
	}
	return nil
}

// isNoSpace reports whether an error means that a file system is full.
func isNoSpace(err error) bool { return errors.Is(err, unix.ENOSPC) }

// ownGroup gives the command its own process group, which is killed when the command's context ends.
func ownGroup(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
}

// removeTree unmounts all mounts in a directory and then removes it, so that it does not delete the content of
// a mounted directory.
func removeTree(dir string) error {
	resolved, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return ignoreAbsent(err)
	}

	if err := unmountAll(resolved); err != nil {
		return fmt.Errorf("remove %s: %w", dir, err)
	}
	return os.RemoveAll(dir)
}

// unmountAll detaches the mounts under dir. A failed unmount is an error only if something stays mounted.
func unmountAll(dir string) error {
	points, err := mountPoints(dir)
	if err != nil || len(points) == 0 {
		return err
	}

	for _, point := range slices.Backward(points) { // the last mounted is on top
		if e := unix.Unmount(point, unix.MNT_DETACH|unix.UMOUNT_NOFOLLOW); e != nil {
			err = errors.Join(err, fmt.Errorf("unmount %s: %w", point, e))
		}
	}

	if left, e := mountPoints(dir); e != nil || len(left) > 0 { // a mount may have disappeared with another
		return errors.Join(err, e, fmt.Errorf("still mounted: %s", strings.Join(left, ", ")))
	}
	return nil
}

// mountPoints lists mounts at a directory and below, in the order of the kernel.
func mountPoints(dir string) ([]string, error) {
	mounts, err := mountinfo.GetMounts(mountinfo.PrefixFilter(dir))
	if err != nil {
		return nil, fmt.Errorf("list mounts: %w", err)
	}

	var points []string
	for _, m := range mounts {
		points = append(points, m.Mountpoint)
	}
	return points, nil
}

// addMacvlan creates only the pod's end of the pair, as a macvlan on the node's uplink.
func addMacvlan(node, pod *Namespace, pair *netlink.Veth) error {
	// It gets its name in the pod, because older kernels refuse one that the node has, such as eth0.
	device := nl.Device{Kind: "macvlan", Name: pair.Name, MAC: pair.PeerHardwareAddr}
	err := node.withConn(func(c *nl.Conn) error {
		parent, err := c.Link(uplink)
		if err != nil {
			return err
		}
		device.Parent = parent.Attrs().Index
		return c.AddDevice(device, pod.ns)
	})
	if err != nil {
		return err
	}

	return pod.withConn(func(c *nl.Conn) error { return c.SetName(veth(device.Name, ""), pair.PeerName) })
}
