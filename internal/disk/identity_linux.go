package disk

import (
	"io/fs"
	"syscall"
	"time"
)

// Identity changes with the content of a file: the kernel sets ctime on every write, and programs cannot set it.
type Identity struct {
	Dev, Ino     uint64
	Size         int64
	Mtime, Ctime time.Duration // since 1970
}

// Identify returns the identity of a file, and whether the system provides one.
func Identify(info fs.FileInfo) (Identity, bool) {
	s, ok := info.Sys().(*syscall.Stat_t)
	if !ok {
		return Identity{}, false
	}
	return Identity{
		Dev: uint64(s.Dev), Ino: s.Ino, Size: s.Size, //nolint:unconvert // of 32 bits on some architectures
		Mtime: time.Duration(s.Mtim.Nano()), Ctime: time.Duration(s.Ctim.Nano()),
	}, true
}

// Changed returns the time of the last change of the file.
func (i Identity) Changed() time.Time { return time.Unix(0, int64(i.Ctime)) }

// WithoutCtime returns the part of the identity that stays when the file is linked or renamed.
func (i Identity) WithoutCtime() Identity {
	i.Ctime = 0
	return i
}
