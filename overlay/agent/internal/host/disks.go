package host

import (
	"errors"
	"syscall"

	"github.com/cnikit/cnikit/internal/disk"
)

// Disks finds out whether the plugins can write to the node's directories. The zero value is ready for use.
type Disks struct {
	wasWritable map[string]bool
}

// Check returns the errno with which the creation of a file in a directory would fail, or nil if it would succeed or
// the agent cannot tell. withContent is false for an empty file.
func (d *Disks) Check(dir string, withContent bool) error {
	err := disk.CheckWritable(dir)
	if errors.Is(err, syscall.EROFS) && !d.wasWritable[dir] && mayBeOurView(MountOf(dir)) {
		return nil
	}
	if errors.Is(err, syscall.EACCES) { // the plugins have all privileges
		return nil
	}
	if err != nil {
		return err
	}

	if d.wasWritable == nil {
		d.wasWritable = map[string]bool{}
	}
	d.wasWritable[dir] = true
	return disk.CheckSpace(nearestDir(dir), withContent)
}

// mayBeOurView reports whether a read-only mount may say nothing about the host. The agent's container may have a
// read-only volume, or lack the volume and have a read-only root.
func mayBeOurView(m Mount) bool {
	containerRoot := m.point == "/" && m.Kind == "overlay"
	return m.readOnlyView || containerRoot
}
