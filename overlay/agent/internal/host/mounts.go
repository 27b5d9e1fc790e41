package host

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/moby/sys/mountinfo"

	"github.com/cnikit/cnikit/internal/codes"
	"github.com/cnikit/cnikit/reconcile"
)

// A Mount is a line of /proc/self/mountinfo, see proc_pid_mountinfo(5).
type Mount struct {
	Kind       string // file system type; empty: unknown
	Propagates bool   // it is shared or a slave, so it receives the mounts of its peers

	root  string // the mounted directory within its file system; it follows a rename, and shows a deletion
	point string

	readOnlyView bool // only this mount is read-only, and others of its file system may be writable
}

// MountOf returns the mount that contains a directory, or would contain it if it existed.
func MountOf(path string) Mount { return readMounts()[mountID(nearestDir(path))] }

// Mounts has mounts by their IDs.
type Mounts map[string]Mount

// BindMounts returns the mounts of single directories that contain the paths, such as a pod's hostPath volumes.
func BindMounts(paths []string) Mounts {
	all, found := readMounts(), Mounts{}
	for _, path := range paths {
		id := mountID(nearestDir(path))
		if m, ok := all[id]; ok && m.root != "/" && m.point != "/" {
			found[id] = m
		}
	}
	return found
}

// Replaced returns a finding if a mounted directory has been deleted or moved on the host. The mount keeps the old
// directory, so only a new container sees the new one.
func (before Mounts) Replaced() error {
	if len(before) == 0 {
		return nil
	}

	current := readMounts()
	for _, id := range slices.Sorted(maps.Keys(before)) {
		was, is := before[id], current[id]
		if is.point == was.point && (is.root != was.root || strings.HasSuffix(is.root, "//deleted")) {
			return reconcile.Finding{
				Code: codes.DirectoryReplaced, Subject: is.point,
				Message: "the directory mounted at " + is.point + " was deleted or moved on the host",
				Fix:     "restart the agent's container; Kubernetes does that automatically",
			}
		}
	}
	return nil
}

func readMounts() Mounts {
	all := Mounts{}
	table, _ := mountinfo.GetMounts(nil) // after an error, all mounts are unknown
	for _, m := range table {
		all[strconv.Itoa(m.ID)] = Mount{
			Kind: m.FSType, root: m.Root, point: m.Mountpoint,
			Propagates:   strings.Contains(m.Optional, "shared:") || strings.Contains(m.Optional, "master:"),
			readOnlyView: strings.HasPrefix(m.Options, "ro") && strings.HasPrefix(m.VFSOptions, "rw"),
		}
	}
	return all
}

// nearestDir returns the path, or its nearest parent that is a directory.
func nearestDir(path string) string {
	for {
		info, err := os.Stat(path)
		isDir := err == nil && info.IsDir()
		if isDir || path == filepath.Dir(path) {
			return path
		}
		path = filepath.Dir(path)
	}
}

// mountID asks the kernel for a directory's mount ID, because paths do not show which of several mounts is on top.
func mountID(path string) string {
	dir, err := os.Open(path)
	if err != nil {
		return ""
	}
	defer dir.Close() //nolint:errcheck // nothing was written

	info, _ := os.ReadFile("/proc/self/fdinfo/" + strconv.Itoa(int(dir.Fd())))
	_, rest, _ := strings.Cut(string(info), "mnt_id:")
	id, _, _ := strings.Cut(rest, "\n")
	return strings.TrimSpace(id)
}
