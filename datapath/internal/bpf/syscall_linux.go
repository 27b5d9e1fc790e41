package bpf

import (
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Call runs a command of bpf(2).
func Call[Attr any](command int, attr *Attr) (int, error) {
	for {
		result, _, errno := unix.Syscall(unix.SYS_BPF, uintptr(command), uintptr(unsafe.Pointer(attr)), unsafe.Sizeof(*attr))
		if errno == 0 {
			return int(result), nil
		}
		if errno != unix.EAGAIN { // EAGAIN means that a signal interrupted the verifier
			return 0, errno
		}
	}
}

// Address pins data and returns its address for a bpf_attr field, which has 64 bits on every platform.
func Address[T any](p *runtime.Pinner, data []T) uint64 {
	if len(data) == 0 {
		return 0
	}
	p.Pin(&data[0])
	return uint64(uintptr(unsafe.Pointer(&data[0])))
}

// Info fills info with the beginning of the object's struct bpf_prog_info or bpf_map_info.
func Info[T byte | uint32](object Object, info []T) error {
	var p runtime.Pinner
	defer p.Unpin()
	defer runtime.KeepAlive(object)

	attr := struct {
		fd, size uint32
		info     uint64
	}{fd: uint32(object.FD()), size: uint32(len(info)) * uint32(unsafe.Sizeof(info[0])), info: Address(&p, info)}
	_, err := Call(unix.BPF_OBJ_GET_INFO_BY_FD, &attr)
	return err
}

// Pin adds a pin. cilium/ebpf's Pin would move an earlier pin of the same handle, and is not safe for concurrent use.
func Pin(object Object, path string) error {
	defer runtime.KeepAlive(object)
	_, err := callOnPath("pin", unix.BPF_OBJ_PIN, path, object.FD())
	return err
}

// Open opens a pinned program, map or link.
func Open(path string) (*os.File, error) {
	fd, err := callOnPath("open", unix.BPF_OBJ_GET, path, 0)
	if err != nil {
		return nil, err
	}
	return os.NewFile(uintptr(fd), path), nil
}

// CheckPrivate fails unless the path is a directory that only the caller's user can enter.
func CheckPrivate(path string) error {
	var dir unix.Stat_t
	if err := unix.Lstat(path, &dir); err != nil {
		return &fs.PathError{Op: "lstat", Path: path, Err: err}
	}
	if dir.Mode&unix.S_IFMT != unix.S_IFDIR || int(dir.Uid) != os.Geteuid() || dir.Mode&0o077 != 0 {
		return fmt.Errorf("%w: %s (owner %d, mode %04o) is not a directory of user %d with mode 0700: "+
			"correct it, or choose another name",
			fs.ErrPermission, path, dir.Uid, dir.Mode&0o7777, os.Geteuid())
	}
	return nil
}

func callOnPath(op string, command int, path string, fd int) (int, error) {
	var p runtime.Pinner
	defer p.Unpin()

	attr := struct {
		path      uint64
		fd, flags uint32
	}{path: Address(&p, []byte(path+"\x00")), fd: uint32(fd)}
	result, err := Call(command, &attr)
	if err != nil {
		return 0, &fs.PathError{Op: op, Path: path, Err: err}
	}
	return result, nil
}
