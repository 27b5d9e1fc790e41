package attach

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
	"github.com/cnikit/cnikit/datapath/internal/naming"
)

// The names in the directory of an attachment. docs/reference/stored-formats.md describes the format.
const (
	linksDir   = "links"
	spareLink  = "spare"
	orphanFile = "orphan"

	// In the directory of a generation.
	manifestFile  = "manifest"
	inheritedFile = "inherited"
	programsDir   = "programs"
	mapsDir       = "maps"
	slotsDir      = "slots"
	pointsDir     = "points"
	takenDir      = "taken"
)

// pinName is [naming.File] for names of any length.
func pinName(name string) string {
	const maxLength = 160
	file := naming.File(name)
	if file == "" || len(file) > maxLength {
		return fmt.Sprintf("%.*s=%x", maxLength, file, sha256.Sum256([]byte(name)))
	}
	return file
}

// makeRoot creates the directory that holds the attachments, but never anything outside bpffs.
func makeRoot(root string) error {
	// Check the file system of the nearest ancestor that exists.
	var system unix.Statfs_t
	existing := root
	err := unix.Statfs(existing, &system)
	for (errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.EPERM)) && existing != "/" { // EPERM: a name with a dot
		existing = filepath.Dir(existing)
		err = unix.Statfs(existing, &system)
	}
	switch {
	case err != nil:
		return &fs.PathError{Op: "statfs", Path: existing, Err: err}
	case uint32(system.Type) != unix.BPF_FS_MAGIC:
		return fmt.Errorf(`%s is not in a bpf file system: mount one, for example with "mount -t bpf bpf /sys/fs/bpf"`, root)
	case strings.Contains(root[len(existing):], "."):
		return fmt.Errorf("%s has a dot, which bpffs does not allow: choose another root", root)
	}

	if err := os.MkdirAll(root, 0o700); err != nil {
		return err
	}

	var dir unix.Stat_t
	if err := unix.Stat(root, &dir); err != nil {
		return &fs.PathError{Op: "stat", Path: root, Err: err}
	}
	foreignOwner := dir.Uid != 0 && int(dir.Uid) != os.Geteuid()
	othersCanReplace := dir.Mode&0o022 != 0 && dir.Mode&unix.S_ISVTX == 0 // writable, and not sticky
	if foreignOwner || othersCanReplace {
		return fmt.Errorf("%w: other users can change %s (owner %d, mode %04o): choose another root",
			fs.ErrPermission, root, dir.Uid, dir.Mode&0o7777)
	}
	return nil
}

// openPrivate opens a private directory, and creates it if it is missing.
func openPrivate(path string) (*os.File, error) {
	if err := makeDir(path); err != nil {
		return nil, err
	}

	var dir *os.File
	err := bpf.CheckPrivate(path)
	if err == nil {
		dir, err = os.Open(path)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return openPrivate(path) // the holder of the lock removed it
	}
	return dir, err
}

func makeDir(path string) error { return except(os.Mkdir(path, 0o700), fs.ErrExist) }

// mountPrivate creates a bpffs without a mount point. It exists as long as the file is open.
func mountPrivate() (*os.File, error) {
	config, err := unix.Fsopen("bpf", unix.FSOPEN_CLOEXEC)
	if err != nil {
		return nil, err
	}
	defer func() { _ = unix.Close(config) }()
	if err := unix.FsconfigCreate(config); err != nil {
		return nil, err
	}

	fd, err := unix.Fsmount(config, unix.FSMOUNT_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	return os.NewFile(uintptr(fd), fmt.Sprintf("/proc/self/fd/%d", fd)), nil
}

// ownsDir reports whether a file is a directory that the effective user owns.
func ownsDir(file fs.DirEntry) bool {
	info, err := file.Info()
	return err == nil && info.IsDir() && int(info.Sys().(*syscall.Stat_t).Uid) == os.Geteuid()
}
