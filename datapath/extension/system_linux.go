package extension

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"unsafe"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"golang.org/x/sys/unix"
)

func peerUID(conn *net.UnixConn) (int, error) {
	raw, err := conn.SyscallConn()
	if err != nil {
		return 0, err
	}
	var peer *unix.Ucred
	closed := raw.Control(func(fd uintptr) {
		peer, err = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
	})
	if err := cmp.Or(closed, err); err != nil {
		return 0, err
	}
	return int(peer.Uid), nil
}

// withShortPath calls fn with a path that fits into a socket address. A Kubernetes name alone can be too long for that.
func withShortPath(path string, fn func(string) error) error {
	if len(path) < len(unix.RawSockaddrUnix{}.Path) {
		return fn(path)
	}
	dir, err := os.OpenFile(filepath.Dir(path), unix.O_PATH, 0)
	if err != nil {
		return err
	}
	defer func() { _ = dir.Close() }()
	return fn(fmt.Sprintf("/proc/self/fd/%d/%s", dir.Fd(), filepath.Base(path)))
}

// openPin opens a program in a directory that another process can change. The checks and the result are about
// the same inode.
func openPin(dir *os.File, name string, uid int) (*ebpf.Program, error) {
	fd, err := unix.Openat(int(dir.Fd()), name, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("open pin: %w", err)
	}
	defer func() { _ = unix.Close(fd) }()
	var file unix.Stat_t
	switch err := unix.Fstat(fd, &file); {
	case err != nil:
		return nil, err
	case file.Mode&unix.S_IFMT != unix.S_IFREG:
		return nil, errors.New("the file is not a pin")
	case int(file.Uid) != uid:
		return nil, fmt.Errorf("the pin belongs to user %d, not %d", file.Uid, uid)
	}
	program, err := ebpf.LoadPinnedProgram(fmt.Sprint("/proc/self/fd/", fd), nil)
	if err != nil {
		return nil, fmt.Errorf("the pin is not a program: %w", err)
	}
	return program, nil
}

// bpf makes a system call for which cilium/ebpf does not have a function.
func bpf[Attr any](command int, attr *Attr) (int, error) {
	for {
		result, _, errno := unix.Syscall(unix.SYS_BPF, uintptr(command), uintptr(unsafe.Pointer(attr)), unsafe.Sizeof(*attr))
		if errno == 0 {
			return int(result), nil
		}
		if errno != unix.EAGAIN { // a signal interrupts the verifier
			return 0, errno
		}
	}
}

// address returns the address of data for an attribute, which has 64 bits on every platform.
func address[T any](p *runtime.Pinner, data []T) uint64 {
	if len(data) == 0 {
		return 0
	}
	p.Pin(&data[0])
	return uint64(uintptr(unsafe.Pointer(&data[0])))
}

// pin adds a pin. The method Pin would move an earlier pin of the same handle, and is not safe for concurrent use.
func pin(object interface{ FD() int }, path string) error {
	var p runtime.Pinner
	defer p.Unpin()
	defer runtime.KeepAlive(object)
	attr := struct {
		path      uint64
		fd, flags uint32
	}{address(&p, []byte(path+"\x00")), uint32(object.FD()), 0}
	if _, err := bpf(unix.BPF_OBJ_PIN, &attr); err != nil {
		return &fs.PathError{Op: "pin", Path: path, Err: err}
	}
	return nil
}

// openObject opens a pinned program, map or link.
func openObject(path string) (*os.File, error) {
	var p runtime.Pinner
	defer p.Unpin()
	attr := struct {
		path      uint64
		fd, flags uint32
	}{path: address(&p, []byte(path+"\x00"))}
	fd, err := bpf(unix.BPF_OBJ_GET, &attr)
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: path, Err: err}
	}
	return os.NewFile(uintptr(fd), path), nil
}

// loadTarget returns the function for which a program was loaded. Its BTF is 0 once the program has been attached.
func loadTarget(program *ebpf.Program) (function, error) {
	const attachBTFObjID, attachBTFID = 220 / 4, 224 / 4 // in struct bpf_prog_info
	var p runtime.Pinner
	defer p.Unpin()
	defer runtime.KeepAlive(program)
	info := make([]uint32, attachBTFID+1)
	attr := struct {
		fd, size uint32
		info     uint64
	}{uint32(program.FD()), uint32(4 * len(info)), address(&p, info)}
	_, err := bpf(unix.BPF_OBJ_GET_INFO_BY_FD, &attr)
	return function{btf.ID(info[attachBTFObjID]), btf.TypeID(info[attachBTFID])}, err
}

// loadAttr is the attribute of BPF_PROG_LOAD.
type loadAttr struct {
	programType, instructionCount uint32
	instructions, license         uint64
	logLevel, logSize             uint32
	log                           uint64
	_, flags                      uint32
	name                          [unix.BPF_OBJ_NAME_LEN]byte
	_, _, btf, funcSize           uint32
	funcs                         uint64
	funcCount, lineSize           uint32
	lines                         uint64
	lineCount, function, target   uint32
}

// loadForFunction loads a program extension without CAP_SYS_ADMIN, by the type ID of the function that it replaces.
func loadForFunction(spec *ebpf.ProgramSpec, function uint32) (*ebpf.Program, error) {
	var types btf.Builder
	code, err := assemble(spec.Instructions, &types)
	if err != nil {
		return nil, err
	}
	funcs, lines, err := btf.MarshalExtInfos(spec.Instructions, &types)
	if err != nil {
		return nil, err
	}
	handle, err := btf.NewHandle(&types)
	if err != nil {
		return nil, err
	}
	defer func() { _ = handle.Close() }()
	var p runtime.Pinner
	defer p.Unpin()
	log := make([]byte, 1<<16)
	attr := loadAttr{
		programType: unix.BPF_PROG_TYPE_EXT, flags: spec.Flags, license: address(&p, []byte(spec.License+"\x00")),
		instructions: address(&p, code), instructionCount: uint32(len(code) / asm.InstructionSize),
		funcs: address(&p, funcs), funcSize: btf.FuncInfoSize, funcCount: uint32(len(funcs)) / btf.FuncInfoSize,
		lines: address(&p, lines), lineSize: btf.LineInfoSize, lineCount: uint32(len(lines)) / btf.LineInfoSize,
		log: address(&p, log), logSize: uint32(len(log)), logLevel: uint32(ebpf.LogLevelStats),
		btf: uint32(handle.FD()), function: function, target: uint32(spec.AttachTarget.FD()),
	}
	copy(attr.name[:len(attr.name)-1], spec.Name)
	fd, err := bpf(unix.BPF_PROG_LOAD, &attr)
	if err != nil {
		return nil, fmt.Errorf("%w: %s",
			err, cmp.Or(strings.TrimSpace(unix.ByteSliceToString(log)), "slots need CAP_BPF, CAP_NET_ADMIN and CAP_PERFMON"))
	}
	return ebpf.NewProgramFromFD(fd)
}

// assemble applies the CO-RE relocations and returns the byte code.
func assemble(instructions asm.Instructions, types *btf.Builder) ([]byte, error) {
	var order binary.ByteOrder = binary.LittleEndian // package asm does not take binary.NativeEndian
	if binary.NativeEndian.Uint16([]byte{0, 1}) == 1 {
		order = binary.BigEndian
	}
	var relocated []*asm.Instruction
	for i := range instructions {
		ins := &instructions[i]
		if ins.IsKfuncCall() ||
			ins.OpCode.IsDWordLoad() && ins.Reference() != "" && ins.Map() == nil && !ins.IsFunctionReference() {
			return nil, fmt.Errorf("symbol %q is not resolved: kfuncs, __ksym and __kconfig need CAP_SYS_ADMIN", ins.Reference())
		}
		if btf.CORERelocationMetadata(ins) != nil {
			relocated = append(relocated, ins)
		}
	}
	if err := relocate(relocated, order, types); err != nil {
		return nil, fmt.Errorf("apply CO-RE relocations: %w", err)
	}
	var code bytes.Buffer
	err := instructions.Marshal(&code, order)
	return code.Bytes(), err
}

func relocate(instructions []*asm.Instruction, order binary.ByteOrder, types *btf.Builder) error {
	if len(instructions) == 0 {
		return nil
	}
	kernel, err := btf.LoadKernelSpec()
	if err != nil {
		return err
	}
	var relocations []*btf.CORERelocation
	for _, ins := range instructions {
		relocations = append(relocations, btf.CORERelocationMetadata(ins))
	}
	fixups, err := btf.CORERelocate(relocations, []*btf.Spec{kernel}, order, types.Add)
	for i := range fixups {
		err = errors.Join(err, fixups[i].Apply(instructions[i]))
	}
	return err
}
