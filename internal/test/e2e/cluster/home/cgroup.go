package home

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/wait"
)

const cgroupRoot = "/sys/fs/cgroup"

// Hierarchies are the mount points of the machine's cgroup hierarchies. Each node has a cgroup
// with the same name in all of them, because runc refuses a parent that is missing in one.
type Hierarchies struct {
	V2  string
	All []string // including V2
}

// FindHierarchies supports the mounts of systemd's layouts: one cgroup2, or a tmpfs with the
// controllers of version 1 and a cgroup2 called unified.
func FindHierarchies() (Hierarchies, error) {
	var h Hierarchies
	dirs, err := filepath.Glob(cgroupRoot + "/*")
	if err != nil {
		return h, err
	}
	for _, dir := range append([]string{cgroupRoot}, dirs...) {
		root, err := filepath.EvalSymlinks(dir) // cpu,cpuacct and the like
		if err != nil {
			return h, fmt.Errorf("find cgroups: %w", err)
		}
		var st unix.Statfs_t
		if err := unix.Statfs(root, &st); err != nil {
			return h, fmt.Errorf("find cgroups: %s: %w", root, err)
		}
		switch {
		case slices.Contains(h.All, root):
		case st.Type == unix.CGROUP2_SUPER_MAGIC && root == cgroupRoot: // the other entries are cgroups, which come and go
			return Hierarchies{V2: root, All: []string{root}}, nil
		case st.Type == unix.CGROUP2_SUPER_MAGIC:
			h.V2, h.All = root, append(h.All, root)
		case st.Type == unix.CGROUP_SUPER_MAGIC:
			h.All = append(h.All, root)
		}
	}
	if h.V2 == "" {
		return h, fmt.Errorf("find cgroups: no cgroup2 at %s or %s/unified; mount one", cgroupRoot, cgroupRoot)
	}
	return h, nil
}

// Create creates the cgroup name in each hierarchy, and in cgroup2 a child for the machine's
// own processes, which it opens: a cgroup with children must not have processes (cgroups(7),
// "no internal processes").
func (h Hierarchies) Create(name string) (*os.File, error) {
	if h.V2 == cgroupRoot {
		if err := enableControllers(); err != nil {
			return nil, fmt.Errorf("make cgroup: %w", err)
		}
	}

	for _, root := range h.All {
		dir := filepath.Join(root, name)
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return nil, fmt.Errorf("make cgroup: %w", err)
		}
		if err := inheritCPUs(root, dir); err != nil {
			return nil, fmt.Errorf("make cgroup: %w", err)
		}
	}
	system := filepath.Join(h.V2, name, "system")
	if err := os.MkdirAll(system, 0o755); err != nil {
		return nil, fmt.Errorf("make cgroup: %w", err)
	}
	return os.Open(system)
}

// enableControllers enables the kubelet's controllers in the root cgroup, as runc does for any container. The kubelet
// refuses to start without them, and systemd never enables hugetlb.
func enableControllers() error {
	available, err := os.ReadFile(cgroupRoot + "/cgroup.controllers")
	if err != nil {
		return err
	}

	for name := range strings.FieldsSeq(string(available)) {
		if !slices.Contains([]string{"cpu", "cpuset", "hugetlb", "memory", "pids"}, name) {
			continue
		}
		if err := os.WriteFile(cgroupRoot+"/cgroup.subtree_control", []byte("+"+name), 0); err != nil {
			return fmt.Errorf("enable controller %s: %w", name, err)
		}
	}
	return nil
}

// inheritCPUs copies the CPUs of the parent to a cpuset of version 1; a new cpuset is empty
// and does not accept processes (cpuset(7)).
func inheritCPUs(parent, dir string) error {
	for _, file := range []string{"cpuset.cpus", "cpuset.mems"} {
		value, err := os.ReadFile(filepath.Join(parent, file))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}
		if err := os.WriteFile(filepath.Join(dir, file), value, 0o644); err != nil {
			return err
		}
	}
	return nil
}

// Remove kills the processes in the cgroups whose name matches a pattern of [filepath.Match], and removes the
// cgroups. If no cgroup matches, it succeeds.
func (h Hierarchies) Remove(ctx context.Context, pattern string) error {
	var errs []error
	for _, root := range h.All {
		dirs, err := filepath.Glob(filepath.Join(root, pattern))
		errs = append(errs, err)
		for _, dir := range dirs {
			errs = append(errs, untilGone(ctx, dir))
		}
	}
	return errors.Join(errs...)
}

// untilGone retries until the killed processes have ended.
func untilGone(ctx context.Context, dir string) error {
	for err := emptyAndRemove(dir); err != nil; err = emptyAndRemove(dir) {
		if !wait.Sleep(ctx, 20*time.Millisecond) {
			return fmt.Errorf("wait until %s is gone: %w (%w)", dir, ctx.Err(), err)
		}
	}
	return nil
}

// emptyAndRemove sends SIGKILL to the processes of a cgroup and its descendants, and removes
// these cgroups. It fails as long as a process exists.
func emptyAndRemove(dir string) error {
	var children []string
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() {
			children = append(children, path)
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	})
	if err != nil {
		return err
	}
	for _, child := range slices.Backward(children) { // a parent is found before its children
		pids, err := Processes(child)
		if err != nil {
			return err
		}
		for _, pid := range pids {
			_ = unix.Kill(pid, unix.SIGKILL) // fails only when it is gone
		}
		if err := unix.Rmdir(child); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("remove cgroup %s: %w", child, err)
		}
	}
	return nil
}

// Processes returns the processes of one cgroup, and an empty list for a missing cgroup.
func Processes(dir string) ([]int, error) {
	data, err := os.ReadFile(filepath.Join(dir, "cgroup.procs"))
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.ENODEV) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	var pids []int
	for field := range strings.FieldsSeq(string(data)) {
		pid, err := strconv.Atoi(field)
		if err != nil {
			return nil, err
		}
		if pid > 0 { // 0 is a process that this PID namespace cannot see
			pids = append(pids, pid)
		}
	}
	return pids, nil
}
