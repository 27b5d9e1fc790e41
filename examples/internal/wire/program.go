package wire

import (
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
)

// The verdicts of TC programs.
const (
	Next = -1
	Drop = 2
)

// OnUDP returns a collection with the program "hook", which runs code for UDP over IPv4 without options. The code gets
// the arguments of the hook in r1 and r2, and the destination port in r6. At its end or at the label "next", the hook
// proceeds.
//
// These examples write their hooks in assembly, so the whole program is Go. examples/datapath-extension has one in C.
func OnUDP(code ...asm.Instruction) *ebpf.CollectionSpec {
	const data, dataEnd = 76, 80                              // offsets in struct __sk_buff
	const etherType, version, protocol, port = 12, 14, 23, 36 // offsets in the frame

	code = slices.Concat(asm.Instructions{
		// Skip frames that end before the port.
		asm.LoadMem(asm.R3, asm.R1, data, asm.Word), asm.LoadMem(asm.R4, asm.R1, dataEnd, asm.Word),
		asm.Mov.Reg(asm.R5, asm.R3), asm.Add.Imm(asm.R5, port+2), asm.JGT.Reg(asm.R5, asm.R4, "next"),

		// Require IPv4 (0x0800), a header without options (0x45), and UDP (17).
		asm.LoadMem(asm.R5, asm.R3, etherType, asm.Half), asm.HostTo(asm.BE, asm.R5, asm.Half),
		asm.JNE.Imm(asm.R5, 0x0800, "next"),
		asm.LoadMem(asm.R5, asm.R3, version, asm.Byte), asm.JNE.Imm(asm.R5, 0x45, "next"),
		asm.LoadMem(asm.R5, asm.R3, protocol, asm.Byte), asm.JNE.Imm(asm.R5, 17, "next"),

		asm.LoadMem(asm.R6, asm.R3, port, asm.Half), asm.HostTo(asm.BE, asm.R6, asm.Half),
	}, code, asm.Instructions{asm.Mov.Imm(asm.R0, Next).WithSymbol("next"), asm.Return()})

	hook := &ebpf.ProgramSpec{Name: "hook", Type: ebpf.SchedCLS, License: "MIT", Instructions: code}
	return &ebpf.CollectionSpec{
		Maps:     map[string]*ebpf.MapSpec{},
		Programs: map[string]*ebpf.ProgramSpec{hook.Name: hook},
	}
}

// DropPort returns a hook that drops the datagrams for a port.
func DropPort(port int32) *ebpf.CollectionSpec {
	return OnUDP(asm.JNE.Imm(asm.R6, port, "next"), asm.Mov.Imm(asm.R0, Drop), asm.Return())
}
