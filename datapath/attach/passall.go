package attach

import (
	"errors"
	"fmt"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
)

// PassAll returns a collection for an owner of hooks without programs of its own. It has a program for each name in
// points, of the type that the point needs. The programs pass everything, and at TC points the programs of other tools
// still run after them.
//
// The sections are named as in Cilium, whose plugins look for "tc/entry" and "xdp/entry". The license is
// "Dual BSD/GPL", so that linked hooks can call every helper. For jumbo frames, add BPF_F_XDP_HAS_FRAGS to the Flags of
// an XDP program.
//
// PassAll fails for a [TailCall], whose type depends on its callers, and for a cgroup program that cannot have hooks.
func PassAll(points Points) (*ebpf.CollectionSpec, error) {
	spec := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{}, Maps: map[string]*ebpf.MapSpec{}}
	for point, name := range points {
		p, err := passAllProgram(point)
		if other := spec.Programs[name]; err == nil && other != nil && other.SectionName != p.SectionName {
			err = fmt.Errorf("a point of another type also has the program %q: use two names", name)
		}
		if err != nil {
			return nil, fmt.Errorf("create pass-all programs: %w", &PointError{point, err})
		}

		p.Name = name
		spec.Programs[name] = p
	}
	return spec, nil
}

// passAllProgram returns a program for the point that lets everything pass.
func passAllProgram(point Point) (*ebpf.ProgramSpec, error) {
	const tcNext, xdpPass, allow = -1, 2, 1

	p := &ebpf.ProgramSpec{License: "Dual BSD/GPL"}
	var verdict int32
	switch point := point.(type) {
	case TCX, Netkit, Clsact:
		p.Type, p.SectionName = ebpf.SchedCLS, "tc/entry"
		verdict = tcNext
	case XDP:
		p.Type, p.SectionName = ebpf.XDP, "xdp/entry"
		p.AttachType = ebpf.AttachXDP
		verdict = xdpPass
	case Cgroup:
		p.Type, p.SectionName = cgroupProgram(point.Type)
		if p.SectionName == "" {
			return nil, errors.New("programs of this Type cannot have hooks: use one for packets or sockets")
		}
		p.AttachType = point.Type
		verdict = allow
	default:
		return nil, errors.New("the point does not define the type of its program: write that program yourself")
	}

	p.Instructions = asm.Instructions{asm.Mov.Imm(asm.R0, verdict), asm.Return()}
	return p, nil
}

// cgroupProgram returns the program type and libbpf's section for an attach type, or an empty section.
func cgroupProgram(t ebpf.AttachType) (ebpf.ProgramType, string) {
	for programType, sections := range map[ebpf.ProgramType]map[ebpf.AttachType]string{
		ebpf.CGroupSKB: {
			ebpf.AttachCGroupInetIngress: "cgroup_skb/ingress", ebpf.AttachCGroupInetEgress: "cgroup_skb/egress",
		},
		ebpf.SockOps: {ebpf.AttachCGroupSockOps: "sockops"},
		ebpf.CGroupSock: {
			ebpf.AttachCGroupInetSockCreate: "cgroup/sock_create", ebpf.AttachCgroupInetSockRelease: "cgroup/sock_release",
			ebpf.AttachCGroupInet4PostBind: "cgroup/post_bind4", ebpf.AttachCGroupInet6PostBind: "cgroup/post_bind6",
		},
		ebpf.CGroupSockAddr: {
			ebpf.AttachCGroupInet4Bind: "cgroup/bind4", ebpf.AttachCGroupInet6Bind: "cgroup/bind6",
			ebpf.AttachCGroupInet4Connect: "cgroup/connect4", ebpf.AttachCGroupInet6Connect: "cgroup/connect6",
			ebpf.AttachCGroupUDP4Sendmsg: "cgroup/sendmsg4", ebpf.AttachCGroupUDP6Sendmsg: "cgroup/sendmsg6",
			ebpf.AttachCGroupUDP4Recvmsg: "cgroup/recvmsg4", ebpf.AttachCGroupUDP6Recvmsg: "cgroup/recvmsg6",
			ebpf.AttachCgroupInet4GetPeername: "cgroup/getpeername4", ebpf.AttachCgroupInet6GetPeername: "cgroup/getpeername6",
			ebpf.AttachCgroupInet4GetSockname: "cgroup/getsockname4", ebpf.AttachCgroupInet6GetSockname: "cgroup/getsockname6",
			ebpf.AttachCgroupUnixConnect: "cgroup/connect_unix", ebpf.AttachCgroupUnixSendmsg: "cgroup/sendmsg_unix",
			ebpf.AttachCgroupUnixRecvmsg: "cgroup/recvmsg_unix", ebpf.AttachCgroupUnixGetpeername: "cgroup/getpeername_unix",
			ebpf.AttachCgroupUnixGetsockname: "cgroup/getsockname_unix",
		},
	} {
		if section := sections[t]; section != "" {
			return programType, section
		}
	}
	return ebpf.UnspecifiedProgram, ""
}
