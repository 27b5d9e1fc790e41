package extension

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/internal/bpf"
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

// topOfBPFFS returns the highest visible directory of the bpffs that holds a path.
func topOfBPFFS(path string) (top string, err error) {
	var device uint64
	for dir := filepath.Clean(path); dir != top; dir = filepath.Dir(dir) {
		var system unix.Statfs_t
		var file unix.Stat_t
		if err := cmp.Or(unix.Statfs(dir, &system), unix.Stat(dir, &file)); err != nil {
			return "", fmt.Errorf("find the host's bpffs at %s: %w", dir, err)
		}

		otherMount := top != "" && uint64(file.Dev) != device //nolint:unconvert // 32 bits on MIPS
		if uint32(system.Type) != unix.BPF_FS_MAGIC || otherMount {
			break
		}
		top, device = dir, uint64(file.Dev) //nolint:unconvert // as above
	}

	if top == "" {
		return "", fmt.Errorf("the host's directory %q is not in a bpf file system", path)
	}
	return top, nil
}

// openPin opens a pinned program in a directory that another process can change. It goes through one O_PATH descriptor,
// so the inode that it checks is the one that it loads.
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
		programType: unix.BPF_PROG_TYPE_EXT, flags: spec.Flags, license: bpf.Address(&p, []byte(spec.License+"\x00")),
		instructions: bpf.Address(&p, code), instructionCount: uint32(len(code) / asm.InstructionSize),
		funcs: bpf.Address(&p, funcs), funcSize: btf.FuncInfoSize, funcCount: uint32(len(funcs)) / btf.FuncInfoSize,
		lines: bpf.Address(&p, lines), lineSize: btf.LineInfoSize, lineCount: uint32(len(lines)) / btf.LineInfoSize,
		log: bpf.Address(&p, log), logSize: uint32(len(log)), logLevel: uint32(ebpf.LogLevelStats),
		btf: uint32(handle.FD()), function: function, target: uint32(spec.AttachTarget.FD()),
	}
	copy(attr.name[:len(attr.name)-1], spec.Name)

	fd, err := bpf.Call(unix.BPF_PROG_LOAD, &attr)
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
		unresolved := ins.OpCode.IsDWordLoad() && ins.Reference() != "" && ins.Map() == nil && !ins.IsFunctionReference()
		if ins.IsKfuncCall() || unresolved {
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

// relocate applies the instructions' CO-RE relocations in place, against the running kernel's BTF.
func relocate(instructions []*asm.Instruction, order binary.ByteOrder, types *btf.Builder) error {
	if len(instructions) == 0 {
		return nil
	}
	kernel, err := bpf.KernelTypes().Kernel()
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
