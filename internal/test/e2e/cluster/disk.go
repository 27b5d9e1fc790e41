package cluster

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
	"k8s.io/apimachinery/pkg/util/uuid"
)

// disk has the files that a node keeps when it is off: one directory for each kept directory of
// the node.
type disk struct {
	dir string
}

// kept are the directories of a node that start empty and are kept.
func kept() []string { return []string{"/opt", "/var/lib", "/var/log"} }

// hidden are the directories in /etc that start empty, so that a node does not use the machine's pod network or run
// its static pods.
func hidden() []string { return []string{"/etc/cni", "/etc/containerd", "/etc/kubernetes"} }

// settings returns the sysctls that the kubelet writes, with the values that it requires. The
// node has files in place of these sysctls, because they belong to the machine and not to a
// namespace.
func settings() map[string]string {
	return map[string]string{
		"kernel/keys/root_maxbytes": "25000000",
		"kernel/keys/root_maxkeys":  "1000000",
		"kernel/panic":              "10",
		"kernel/panic_on_oops":      "1",
		"vm/overcommit_memory":      "1",
		"vm/panic_on_oom":           "0",
	}
}

func newDisk(dir string) (disk, error) {
	d := disk{dir}
	for _, place := range slices.Concat(kept(), hidden(), []string{"/etc.work", "/proc/sys"}) {
		if err := os.MkdirAll(d.path(place), 0o755); err != nil {
			return d, fmt.Errorf("make disk: %w", err)
		}
	}

	for _, place := range hidden() {
		if err := unix.Setxattr(d.path(place), "trusted.overlay.opaque", []byte("y"), 0); err != nil {
			return d, fmt.Errorf("make disk: hide the machine's %s: %w", place, err)
		}
	}
	return d, nil
}

// path returns the path of a node's file on the disk. For /etc, the disk contains only the
// differences from the machine's.
func (d disk) path(p string) string {
	return filepath.Join(d.dir, p)
}

// mount is called inside the mount namespace of the node. /etc is the machine's directory, with
// the node's changes on the disk; /run is empty at each boot.
func (d disk) mount() error {
	if err := clearRun(); err != nil {
		return err
	}
	if err := unix.Mount("run", "/run", "tmpfs", unix.MS_NOSUID|unix.MS_NODEV, "mode=755"); err != nil {
		return fmt.Errorf("mount /run: %w", err)
	}
	layers := fmt.Sprintf("lowerdir=/etc,upperdir=%s,workdir=%s", d.path("/etc"), d.path("/etc.work"))
	if err := unix.Mount("etc", "/etc", "overlay", 0, layers); err != nil {
		return fmt.Errorf("mount /etc (%s): %w", layers, err)
	}
	for _, place := range kept() {
		if err := bind(d.path(place), place); err != nil {
			return err
		}
	}
	return d.mountSettings()
}

// mountSettings also sets a boot ID for the node.
func (d disk) mountSettings() error {
	files := settings()
	files["kernel/random/boot_id"] = string(uuid.NewUUID())
	for key, value := range files {
		place := filepath.Join("/proc/sys", key)
		file := d.path("/proc/sys/" + strings.ReplaceAll(key, "/", "."))
		if err := os.WriteFile(file, []byte(value+"\n"), 0o644); err != nil {
			return err
		}
		if err := bind(file, place); err != nil {
			return err
		}
	}
	return nil
}

func bind(from, to string) error {
	if err := unix.Mount(from, to, "", unix.MS_BIND, ""); err != nil {
		return fmt.Errorf("mount %s at %s: %w", from, to, err)
	}
	return nil
}

// clearRun unmounts the machine's file systems below /run, which would stay busy as long as the
// node runs: other tests' network namespaces, for example.
func clearRun() error {
	table, err := os.ReadFile("/proc/1/mounts") // this thread does not have an entry in the /proc of the node
	if err != nil {
		return fmt.Errorf("clear /run: %w", err)
	}
	for line := range strings.Lines(string(table)) {
		fields := strings.Fields(line)
		if len(fields) < 2 || !strings.HasPrefix(fields[1], "/run/") {
			continue
		}
		// A mount below a mount that was already removed no longer exists.
		err := unix.Unmount(fields[1], unix.MNT_DETACH|unix.UMOUNT_NOFOLLOW)
		if err != nil && !errors.Is(err, unix.EINVAL) && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("unmount %s: %w", fields[1], err)
		}
	}
	return nil
}
