package nodeagent

import (
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// A mount is a line of /proc/self/mountinfo, see proc_pid_mountinfo(5).
type mount struct {
	kind       string // of the file system; empty: unknown
	propagates bool   // it is shared or a slave, so it receives the mounts of its peers
}

// mountOf returns the mount that has a directory, or would have it.
func mountOf(path string) mount {
	for info, err := os.Stat(path); (err != nil || !info.IsDir()) && path != filepath.Dir(path); info, err = os.Stat(path) {
		path = filepath.Dir(path)
	}
	id := mountID(path)
	table, _ := os.ReadFile("/proc/self/mountinfo") // after an error, the mount is unknown
	for line := range strings.Lines(string(table)) {
		fields := strings.Fields(line)
		if end := slices.Index(fields, "-"); end >= 6 && end+1 < len(fields) && fields[0] == id {
			return mount{fields[end+1], slices.ContainsFunc(fields[6:end], func(tag string) bool {
				return strings.HasPrefix(tag, "shared:") || strings.HasPrefix(tag, "master:")
			})}
		}
	}
	return mount{}
}

// mountID asks the kernel, because paths do not show which of several mounts covers the others.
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
