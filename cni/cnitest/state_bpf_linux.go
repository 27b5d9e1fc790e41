package cnitest

import (
	"fmt"
	"runtime"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nlmsg"
)

// The kit makes its three bpf(2) calls directly, so that importers need not link an eBPF library. Errors count as "no
// programs": a kernel that lacks a hook has none there, and a user namespace can neither attach nor list them.

// linkPrograms adds a link's XDP, TCX and netkit programs. Classic tc programs are listed as filters.
func (s *stateReader) linkPrograms(index uint32, link nlmsg.Attrs) {
	for attr, point := range map[uint16]string{
		unix.IFLA_XDP_SKB_PROG_ID: "xdp/generic", unix.IFLA_XDP_DRV_PROG_ID: "xdp/driver",
		unix.IFLA_XDP_HW_PROG_ID: "xdp/hardware",
	} {
		if id := uint32At(link.Get(unix.IFLA_XDP, attr), 0); id != 0 {
			s.program(id, point, "dev", s.names[index])
		}
	}

	points := map[uint32]string{unix.BPF_TCX_INGRESS: "tcx/ingress", unix.BPF_TCX_EGRESS: "tcx/egress"}
	if link.Get(unix.IFLA_LINKINFO, unix.IFLA_INFO_KIND).Text() == "netkit" { // only the primary end answers
		const primary, peer = 54, 55 // BPF_NETKIT_PRIMARY and BPF_NETKIT_PEER
		points[primary], points[peer] = "netkit/primary", "netkit/peer"
	}
	for attach, point := range points {
		for _, id := range attachedPrograms(index, attach) {
			s.program(id, point, "dev", s.names[index])
		}
	}
}

// namespacePrograms adds the programs that are attached to the namespace itself.
func (s *stateReader) namespacePrograms(fd int) {
	for attach, point := range map[uint32]string{
		unix.BPF_FLOW_DISSECTOR: "flow_dissector", unix.BPF_SK_LOOKUP: "sk_lookup",
	} {
		for _, id := range attachedPrograms(uint32(fd), attach) {
			s.program(id, point)
		}
	}
}

// program adds a program by name and tag (the digest of its code), because its ID differs with each load. Reading
// them needs CAP_SYS_ADMIN.
func (s *stateReader) program(id uint32, where ...string) {
	w := append(words{"bpf"}, where...)
	byID := struct{ id, next, flags uint32 }{id: id}
	if fd, ok := bpf(unix.BPF_PROG_GET_FD_BY_ID, &byID); ok {
		defer func() { _ = unix.Close(fd) }()

		var pins runtime.Pinner
		defer pins.Unpin()
		info := new([80]byte) // the start of struct bpf_prog_info
		request := struct {
			fd, size uint32
			info     uint64
		}{uint32(fd), uint32(len(info)), pinned(&pins, info)}
		if _, ok := bpf(unix.BPF_OBJ_GET_INFO_BY_FD, &request); ok {
			w.add("name", nameText(info[64:]))
			w.add("tag", fmt.Sprintf("%x", info[8:16]))
		}
	}
	s.add(w...)
}

// attachedPrograms returns the IDs of the programs attached to target, which is an interface index in the thread's
// namespace or a file descriptor.
func attachedPrograms(target, attach uint32) []uint32 {
	var pins runtime.Pinner
	defer pins.Unpin()

	ids := new([64]uint32) // the kernel's limit for one hook point
	query := struct {
		target, attach, queryFlags, attachFlags uint32
		ids                                     uint64
		count, _                                uint32
		_                                       [4]uint64 // the kernel writes a revision here
	}{target: target, attach: attach, ids: pinned(&pins, ids), count: uint32(len(ids))}

	if _, ok := bpf(unix.BPF_PROG_QUERY, &query); !ok {
		return nil
	}
	return ids[:min(int(query.count), len(ids))]
}

// pinned returns the address of a value, which stays valid until pins are released.
func pinned[T any](pins *runtime.Pinner, value *T) uint64 {
	pins.Pin(value)
	return uint64(uintptr(unsafe.Pointer(value)))
}

func bpf[T any](command uintptr, attr *T) (result int, ok bool) {
	r, _, errno := unix.Syscall(unix.SYS_BPF, command, uintptr(unsafe.Pointer(attr)), unsafe.Sizeof(*attr))
	if errno == unix.EAGAIN && command == unix.BPF_PROG_LOAD { // a signal interrupted the verifier
		return bpf(command, attr)
	}
	return int(r), errno == 0
}

// isPin reports whether a file is a pinned eBPF object. Reading one fails, or dumps a map.
func isPin(path string) bool {
	var fs unix.Statfs_t
	return unix.Statfs(path, &fs) == nil && uint32(fs.Type) == unix.BPF_FS_MAGIC
}
