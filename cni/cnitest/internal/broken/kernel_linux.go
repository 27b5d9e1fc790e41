package main

import (
	"encoding/binary"
	"runtime"
	"unsafe"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/internal/kernel/nft"
	"github.com/cnikit/cnikit/internal/kernel/nl"
)

// attachProgram attaches an eBPF program with the name "left" to a link, so that it outlives the process.
func attachProgram(point, name string) error {
	kind := uint32(unix.BPF_PROG_TYPE_SCHED_CLS)
	if point == "xdp" {
		kind = unix.BPF_PROG_TYPE_XDP
	}
	fd, err := loadProgram(kind)
	if err != nil {
		return err
	}

	return node(func(c *nl.Conn) error {
		link, err := c.Link(name)
		if err != nil {
			return err
		}

		switch point {
		case "xdp":
			return c.ReplaceXDP(link, unix.XDP_FLAGS_SKB_MODE, -1, fd)
		case "tcx":
			_, err := bpf(unix.BPF_PROG_ATTACH, &[3]uint32{uint32(link.Attrs().Index), uint32(fd), unix.BPF_TCX_INGRESS})
			return err
		}

		if err := c.AddClsact(link); err != nil {
			return err
		}
		return c.AddFilter(link, &netlink.BpfFilter{Fd: fd, Name: "left", FilterAttrs: netlink.FilterAttrs{
			LinkIndex: link.Attrs().Index, Parent: netlink.HANDLE_MIN_EGRESS, Priority: 1, Protocol: unix.ETH_P_ALL,
		}})
	})
}

// loadProgram loads "return 2", which is XDP_PASS; the cases do not send packets through a chained plugin.
func loadProgram(kind uint32) (int, error) {
	code := &[16]byte{0: 0xb7, 8: 0x95} // mov r0, imm; exit
	license := new(byte)
	binary.NativeEndian.PutUint32(code[4:], 2)

	var pins runtime.Pinner
	defer pins.Unpin()
	pins.Pin(code)
	pins.Pin(license)

	return bpf(unix.BPF_PROG_LOAD, &struct {
		kind, count   uint32
		code, license uint64
		_             [3]uint64
		name          [16]byte
	}{
		kind: kind, count: 2, name: [16]byte{'l', 'e', 'f', 't'},
		code: uint64(uintptr(unsafe.Pointer(code))), license: uint64(uintptr(unsafe.Pointer(license))),
	})
}

func bpf[T any](command uintptr, attr *T) (int, error) {
	r, _, errno := unix.Syscall(unix.SYS_BPF, command, uintptr(unsafe.Pointer(attr)), unsafe.Sizeof(*attr))
	if errno == unix.EAGAIN && command == unix.BPF_PROG_LOAD { // a signal interrupted the verifier
		return bpf(command, attr)
	}
	if errno != 0 {
		return 0, errno
	}
	return int(r), nil
}

// masquerade creates a table with a rule that masquerades all packets.
func masquerade(name string) error {
	conn, err := nft.Open(nil, unix.NFPROTO_IPV4, name)
	if err != nil {
		return err
	}
	defer conn.Close()

	return conn.Update(nft.Table{}, nft.Table{Chains: map[string]nft.Chain{
		"postrouting": {Hook: nft.NAT(nft.Postrouting, 100), Rules: []nft.Rule{nft.NewRule("all", nft.Masquerade())}},
	}})
}

func unmasquerade(name string) error {
	conn, err := nft.Open(nil, unix.NFPROTO_IPV4, name)
	if err != nil {
		return err
	}
	defer conn.Close()
	return conn.Remove()
}
