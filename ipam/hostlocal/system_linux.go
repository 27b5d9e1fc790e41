package hostlocal

import (
	"encoding/binary"
	"errors"
	"hash/fnv"

	"golang.org/x/sys/unix"
)

// Identify hashes the inode number, which ext4 reuses at once, with the time of the file's birth, or with its mtime on
// a file system that doesn't record births.
func (host) Identify(path string) uint64 {
	var info unix.Statx_t
	const wanted = unix.STATX_INO | unix.STATX_BTIME | unix.STATX_MTIME
	if unix.Statx(unix.AT_FDCWD, path, unix.AT_SYMLINK_NOFOLLOW, wanted, &info) != nil {
		return 0
	}

	born := info.Mtime
	if info.Mask&unix.STATX_BTIME != 0 {
		born = info.Btime
	}

	h := fnv.New64a()
	_ = binary.Write(h, binary.LittleEndian, []uint64{info.Ino, uint64(born.Sec), uint64(born.Nsec)}) // cannot fail
	return h.Sum64()
}

// These are magic numbers of statfs(2) that package unix lacks.
const (
	bcachefsMagic = 0xca451a4e
	ubifsMagic    = 0x24051905
	zfsMagic      = 0x2fc12fc1
)

func (host) IsLocal(dir string) bool {
	var info unix.Statfs_t
	if unix.Statfs(dir, &info) != nil {
		return false
	}

	switch uint32(info.Type) {
	case unix.EXT4_SUPER_MAGIC, unix.XFS_SUPER_MAGIC, unix.BTRFS_SUPER_MAGIC, unix.F2FS_SUPER_MAGIC,
		unix.JFFS2_SUPER_MAGIC, unix.OVERLAYFS_SUPER_MAGIC, unix.TMPFS_MAGIC, bcachefsMagic, ubifsMagic, zfsMagic:
		return true
	}
	return false
}

func (host) Attribute(path, name string) (string, error) {
	size, err := unix.Lgetxattr(path, name, nil)
	if errors.Is(err, unix.ENODATA) {
		return "", nil
	}
	if err != nil {
		return "", err
	}

	value := make([]byte, size)
	if _, err := unix.Lgetxattr(path, name, value); err != nil {
		return "", err
	}
	return string(value), nil
}

func (host) SetAttribute(path, name, value string) error {
	return unix.Lsetxattr(path, name, []byte(value), 0)
}
