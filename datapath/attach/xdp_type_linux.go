package attach

import (
	"errors"
	"slices"

	"github.com/cilium/ebpf"
)

// An XDP link keeps the attach type of its first program, and the kernel does not report that type. SEC("xdp") means
// AttachNone before cilium/ebpf 0.21, and AttachXDP since then. The two do not differ otherwise, so an attachment loads
// its programs with the type that its link needs.

var errXDPType = errors.New("the foreign link may have the other attach type of XDP, which the next Load uses")

func plainXDP(t ebpf.ProgramType, attachType ebpf.AttachType) bool {
	return t == ebpf.XDP && slices.Contains([]ebpf.AttachType{ebpf.AttachNone, ebpf.AttachXDP}, attachType)
}

// fitXDP gives the XDP programs the attach type that a refused takeover suggests, or else the type of the programs
// which they replace. It includes the programs that are not attached, because a tail call needs equal types.
func (a *Attachment) fitXDP(spec *ebpf.CollectionSpec) {
	fitting := a.xdpType
	if g := a.find(Active); fitting == nil && g != nil {
		for _, r := range g.ordered() {
			p := g.manifest.Programs[r.program]
			if _, ok := r.point.(XDP); ok && plainXDP(p.Type, p.AttachType) {
				fitting = &p.AttachType
			}
		}
	}
	for _, p := range spec.Programs {
		if fitting != nil && plainXDP(p.Type, p.AttachType) {
			p.AttachType = *fitting
		}
	}
	a.xdpType = nil
}

// suggestXDPType follows the refusal of a takeover. It reports whether another type is worth a try.
func (p *place) suggestXDPType(g *Generation) bool {
	refused, other := g.manifest.Programs[p.program], ebpf.AttachNone
	if p.link == nil || !plainXDP(refused.Type, refused.AttachType) {
		return false
	}
	if refused.AttachType == ebpf.AttachNone {
		other = ebpf.AttachXDP
	}
	p.a.xdpType = &other
	return true
}
