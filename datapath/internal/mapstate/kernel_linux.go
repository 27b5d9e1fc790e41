package mapstate

import (
	"runtime"
	"unsafe"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
	"golang.org/x/sys/unix"
)

// kernelTypes returns the types with which a map was created, or nil. cilium/ebpf does not report their IDs.
func kernelTypes(m *ebpf.Map) (key, value btf.Type) {
	const keyID, valueID = 68 / 4, 72 / 4 // in struct bpf_map_info
	handle, err := m.Handle()
	if err != nil {
		return nil, nil
	}
	defer func() { _ = handle.Close() }()
	types, err := handle.Spec(nil)
	if err != nil {
		return nil, nil
	}
	var p runtime.Pinner
	defer p.Unpin()
	defer runtime.KeepAlive(m)
	info := make([]uint32, valueID+1)
	p.Pin(&info[0])
	attr := struct {
		fd, size uint32
		info     uint64
	}{uint32(m.FD()), uint32(4 * len(info)), uint64(uintptr(unsafe.Pointer(&info[0])))}
	if _, _, errno := unix.Syscall(unix.SYS_BPF, unix.BPF_OBJ_GET_INFO_BY_FD,
		uintptr(unsafe.Pointer(&attr)), unsafe.Sizeof(attr)); errno != 0 {
		return nil, nil
	}
	key, _ = types.TypeByID(btf.TypeID(info[keyID]))
	value, _ = types.TypeByID(btf.TypeID(info[valueID]))
	return key, value
}
