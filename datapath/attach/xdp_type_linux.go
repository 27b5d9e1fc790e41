package attach

import (
	"errors"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"golang.org/x/sys/unix"
)

// An XDP link keeps the attach type of its first program, and the kernel does not report that type. SEC("xdp") means
// AttachNone before cilium/ebpf 0.21, and AttachXDP since then. The two do not differ otherwise, so an attachment loads
// its programs with the type that its link needs.
//
// Usually it learns that type from a refused takeover. But a PROG_ARRAY keeps the type of its first program, too. A
// shared one would refuse the first load, or keep that load's wrong type, so then the type has to be known beforehand.

var errXDPType = errors.New("the existing XDP link may need the other XDP attach type; call Load again to use it")

func plainXDP(t ebpf.ProgramType, attachType ebpf.AttachType) bool {
	return t == ebpf.XDP && (attachType == ebpf.AttachNone || attachType == ebpf.AttachXDP)
}

// fitXDP gives the XDP programs the attach type that a refused takeover suggests, or else the type of the programs
// which they replace. It includes the programs that are not attached, because a tail call needs equal types.
func (a *Attachment) fitXDP(spec *ebpf.CollectionSpec, o LoadOptions, points Points, predecessor *Generation) {
	fitting := a.xdpType
	a.xdpType = nil
	if fitting == nil {
		fitting = a.attachedXDPType()
	}
	if fitting == nil && o.hasSharedArray(spec) {
		fitting = earlierXDPType(points, predecessor)
	}

	for _, p := range spec.Programs {
		if fitting != nil && plainXDP(p.Type, p.AttachType) {
			p.AttachType = *fitting
		}
	}
}

// attachedXDPType returns the attach type of the active generation's programs at XDP points, or nil.
func (a *Attachment) attachedXDPType() (found *ebpf.AttachType) {
	g := a.find(Active)
	if g == nil {
		return nil
	}

	for _, r := range g.ordered() {
		p := g.manifest.Programs[r.program]
		if _, ok := r.point.(XDP); ok && plainXDP(p.Type, p.AttachType) {
			found = &p.AttachType
		}
	}
	return found
}

// earlierXDPType returns the attach type of an XDP program that the points take over, or else the type that the
// program of an XDP point had in the predecessor. It returns nil if neither is known.
func earlierXDPType(points Points, predecessor *Generation) *ebpf.AttachType {
	for point := range points {
		if point == nil {
			continue // the activation reports the error
		}
		if found := probeXDPType(point.takeover()); found != nil {
			return found
		}
	}
	if predecessor == nil {
		return nil
	}

	for point, name := range points {
		p := predecessor.manifest.Programs[name]
		if _, ok := point.(XDP); ok && plainXDP(p.Type, p.AttachType) {
			return &p.AttachType
		}
	}
	return nil
}

// probeXDPType finds the attach type of a loaded XDP program: it gives the program a PROG_ARRAY of its own, and tries
// which type that array accepts. It returns nil for any other ID, and on kernels whose arrays accept both types.
func probeXDPType(id ebpf.ProgramID) *ebpf.AttachType {
	if id == 0 {
		return nil
	}
	p, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return nil // the activation reports the error, if the program is at its point
	}
	defer func() { _ = p.Close() }()
	if p.Type() != ebpf.XDP {
		return nil
	}

	array, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1})
	if err != nil {
		return nil
	}
	defer func() { _ = array.Close() }()
	if err := array.Put(uint32(0), p); err != nil {
		return nil
	}

	var accepted []ebpf.AttachType
	for _, attachType := range []ebpf.AttachType{ebpf.AttachNone, ebpf.AttachXDP} {
		// An array also insists on the frags flag of its first program.
		if acceptsXDP(array, attachType, 0) || acceptsXDP(array, attachType, unix.BPF_F_XDP_HAS_FRAGS) {
			accepted = append(accepted, attachType)
		}
	}
	if len(accepted) != 1 {
		return nil
	}
	return &accepted[0]
}

// acceptsXDP reports whether an XDP program with an attach type and flags can replace the first entry of an array.
func acceptsXDP(array *ebpf.Map, attachType ebpf.AttachType, flags uint32) bool {
	p, err := ebpf.NewProgram(&ebpf.ProgramSpec{
		Type: ebpf.XDP, AttachType: attachType, Flags: flags,
		Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, 0), asm.Return()},
	})
	if err != nil {
		return false
	}
	defer func() { _ = p.Close() }()
	return array.Put(uint32(0), p) == nil
}

// suggestXDPType makes the next load use the other XDP attach type after a refused takeover. It reports whether that
// is worth a try.
func (p *place) suggestXDPType(g *Generation) bool {
	refused := g.manifest.Programs[p.program]
	if p.link == nil || !plainXDP(refused.Type, refused.AttachType) {
		return false
	}

	other := ebpf.AttachNone
	if refused.AttachType == ebpf.AttachNone {
		other = ebpf.AttachXDP
	}
	p.attachment.xdpType = &other
	return true
}
