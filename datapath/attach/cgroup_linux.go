package attach

import (
	"errors"
	"fmt"
	"io/fs"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/advice"
)

// cgroupSite is the site of Cgroup.
type cgroupSite struct {
	fd         int
	id         uint64
	attachType ebpf.AttachType
}

func (c Cgroup) visit(fn func(site) error) error {
	if c.Path == "" {
		return errors.New("field Path is empty: set it to a directory of a cgroup2 file system")
	}

	fd, err := unix.Open(c.Path, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return goneIfMissing(&fs.PathError{Op: "open", Path: c.Path, Err: err})
	}
	defer func() { _ = unix.Close(fd) }()

	var system unix.Statfs_t
	var dir unix.Stat_t
	if err := errors.Join(unix.Fstatfs(fd, &system), unix.Fstat(fd, &dir)); err != nil {
		return err
	}
	if system.Type != unix.CGROUP2_SUPER_MAGIC {
		return fmt.Errorf(`%w: find one with "findmnt -t cgroup2"`, advice.CgroupPath)
	}

	return fn(cgroupSite{fd: fd, id: dir.Ino, attachType: c.Type})
}

func (s cgroupSite) key() string { return fmt.Sprintf("cgroup-%d-type%d", s.id, s.attachType) }

func (s cgroupSite) entries() ([]entry, error) {
	entries, _, err := query(s.fd, s.attachType)
	if errors.Is(err, unix.EINVAL) {
		err = fmt.Errorf("%w: this kernel does not have the Type %v for cgroups", errors.ErrUnsupported, s.attachType)
	}
	return entries, goneIfMissing(err)
}

func (s cgroupSite) linkOf(e entry) (link.Link, error) {
	return findLink(e.program, func(info *link.Info) bool {
		c := info.Cgroup()
		return c != nil && c.CgroupId == s.id && ebpf.AttachType(c.AttachType) == s.attachType
	})
}

func (s cgroupSite) attach(next labeled) (link.Link, error) {
	l, err := link.AttachRawLink(link.RawLinkOptions{Target: s.fd, Program: next.Program, Attach: s.attachType})
	if errors.Is(err, unix.EPERM) {
		return nil, fmt.Errorf("a program of the cgroup or of an ancestor lacks BPF_F_ALLOW_MULTI: %w", takenError(s))
	}
	if err != nil {
		return nil, goneIfMissing(err)
	}
	return l, nil
}

// replace tries the three modes of a cgroup. The kernel accepts only the mode in which the old program was attached.
func (s cgroupSite) replace(old *ebpf.Program, next labeled) error {
	err := replaceAttached(s.fd, s.attachType, unix.BPF_F_ALLOW_MULTI, old, next.Program)
	for _, mode := range []uint32{0, unix.BPF_F_ALLOW_OVERRIDE} {
		if errors.Is(err, unix.EPERM) {
			err = link.RawAttachProgram(link.RawAttachProgramOptions{
				Target: s.fd, Attach: s.attachType, Program: next.Program, Flags: mode,
			})
		}
	}
	return err
}

func (s cgroupSite) detach(old *ebpf.Program) error {
	return link.RawDetachProgram(link.RawDetachProgramOptions{Target: s.fd, Attach: s.attachType, Program: old})
}
