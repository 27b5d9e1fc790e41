package hostlocal

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"syscall"
	"time"

	"github.com/cnikit/cnikit/internal/disk"
)

// system has the system calls of the package, apart from the lock. Tests count the calls, and
// simulate a crash at each of them.
type system interface {
	// Stat follows links; Lstat does not.
	Stat(path string) (fs.FileInfo, error)
	Lstat(path string) (fs.FileInfo, error)
	ReadFile(path string) ([]byte, error)
	// Names returns the names in a directory, unordered.
	Names(dir string) ([]string, error)
	// Open does not block on a FIFO, see fifo(7).
	Open(path string, flag int, mode fs.FileMode) (handle, error)
	// MakeDir creates a directory and its missing parents, durably.
	MakeDir(dir string, mode fs.FileMode) error
	Link(from, to string) error
	Rename(from, to string) error
	Remove(path string) error
	// Touch sets an mtime (utimensat(2)).
	Touch(path string, at time.Time) error
	SyncDir(dir string) error
	// Identify returns a number that a file keeps across reboots, and that its successor lacks; 0 if it cannot tell.
	Identify(path string) uint64
	// IsLocal reports whether a directory is on a file system that only one machine can mount.
	IsLocal(dir string) bool
	// Attribute returns an extended attribute (xattr(7)), or "" if the file lacks it.
	Attribute(path, name string) (string, error)
	SetAttribute(path, name, value string) error
	// Hostname returns "" if the name is unknown.
	Hostname() string
}

// A handle is an open file.
type handle interface {
	io.ReaderAt
	io.WriterAt
	Sync() error
	Close() error
}

// host is the real system.
type host struct{}

var _ system = host{}

func (host) Stat(path string) (fs.FileInfo, error)      { return os.Stat(path) }
func (host) Lstat(path string) (fs.FileInfo, error)     { return os.Lstat(path) }
func (host) ReadFile(path string) ([]byte, error)       { return os.ReadFile(path) }
func (host) MakeDir(dir string, mode fs.FileMode) error { return disk.MakeDir(dir, mode) }
func (host) Link(from, to string) error                 { return os.Link(from, to) }
func (host) Rename(from, to string) error               { return os.Rename(from, to) }
func (host) Remove(path string) error                   { return os.Remove(path) }
func (host) SyncDir(dir string) error                   { return disk.SyncDir(dir) }

func (host) Touch(path string, at time.Time) error { return os.Chtimes(path, time.Time{}, at) }

func (host) Hostname() string {
	name, _ := os.Hostname()
	return name
}

func (host) Open(path string, flag int, mode fs.FileMode) (handle, error) {
	f, err := os.OpenFile(path, flag|syscall.O_NONBLOCK, mode)
	if err != nil {
		return nil, err
	}
	return f, nil
}

func (host) Names(dir string) ([]string, error) {
	d, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	names, err := d.Readdirnames(-1)
	return names, errors.Join(err, d.Close())
}
