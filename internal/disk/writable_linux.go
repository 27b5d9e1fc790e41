package disk

import (
	"errors"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// CheckWritable returns an errno if files cannot be created in a directory, or in its nearest parent if it is missing.
// It changes nothing, so it does not detect a full disk.
func CheckWritable(dir string) error {
	err := unix.Access(dir+"/", unix.W_OK|unix.X_OK)
	if parent := filepath.Dir(dir); errors.Is(err, unix.ENOENT) && parent != dir {
		return CheckWritable(parent)
	}
	if err != nil {
		return err
	}
	return CheckAlive(dir)
}

// CheckAlive returns an errno if the file system of a directory has stopped after an error. Many kernels then no longer
// mark ext4 read-only, and Linux 6.1 even opens its files for writing. Only a request that needs the journal fails on
// all of them, so CheckAlive removes an attribute that nothing has.
func CheckAlive(dir string) error {
	err := unix.Removexattr(dir, "user.cnikit.absent")
	if errors.Is(err, unix.EROFS) || errors.Is(err, unix.EIO) {
		return err
	}
	return nil
}

// CheckSpace returns ENOSPC or EDQUOT if the file system of a directory has no room for a small file, or for an empty
// one unless withContent is set. It writes only if the file system is nearly full, because the counters then don't
// tell: root has a reserve, and some free blocks are never given out.
func CheckSpace(dir string, withContent bool) error {
	const plentyOfBytes, plentyOfInodes = 16 << 20, 64

	var s unix.Statfs_t
	if unix.Statfs(dir, &s) != nil {
		return nil
	}
	fewBytes := s.Blocks > 0 && s.Bavail*uint64(s.Bsize) < plentyOfBytes // a total of 0 means unlimited
	fewInodes := s.Files > 0 && s.Ffree < plentyOfInodes
	if !fewBytes && !fewInodes {
		return nil
	}

	if err := writeUnnamed(dir, withContent); errors.Is(err, unix.ENOSPC) || errors.Is(err, unix.EDQUOT) {
		return err
	}
	return nil
}

// writeUnnamed writes a file without a name, which neither changes the directory nor survives a crash.
func writeUnnamed(dir string, withContent bool) error {
	fd, err := unix.Open(dir, unix.O_TMPFILE|unix.O_WRONLY|unix.O_CLOEXEC, 0o600)
	if err != nil {
		return err
	}
	defer func() { _ = unix.Close(fd) }() // the content is discarded

	if !withContent {
		return nil
	}

	// A pod needs a block for each of a few files. One long write would succeed in part, without an error.
	const blocks, blockSize = 4, 4096
	for i := range int64(blocks) {
		if _, err := unix.Pwrite(fd, []byte{1}, i*blockSize); err != nil {
			return err
		}
	}
	return nil
}
