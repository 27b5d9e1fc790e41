package attach

import (
	"errors"
	"fmt"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/features"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
)

// Probe tests the features of the running kernel, so it also detects backports and hardened kernels. It loads small
// programs and does not attach them. It fails if the process cannot load TC programs at all.
func Probe() (Support, error) {
	if err := features.HaveProgramType(ebpf.SchedCLS); err != nil {
		return Support{}, fmt.Errorf("probe kernel: load a TC program, which needs CAP_BPF and CAP_NET_ADMIN: %w",
			errnoOf(err))
	}

	s := Support{
		TCX:    unsupported(probeList(ebpf.AttachTCXIngress), "TCX needs Linux 6.6: use Clsact"),
		Netkit: unsupported(probeList(ebpf.AttachNetkitPrimary), "netkit needs Linux 6.7 with CONFIG_NETKIT: use veth"),
		XDP:    unsupported(features.HaveProgramType(ebpf.XDP), "the kernel does not load XDP programs: use TC"),
		Cgroup: unsupported(features.HaveProgramType(ebpf.CGroupSKB), "cgroup programs need CONFIG_CGROUP_BPF"),
		Freplace: unsupported(features.HaveProgramType(ebpf.Extension),
			"extensions need the JIT, CAP_PERFMON and a kernel whose policy allows them: link the hooks"),
		TailCalls: unsupported(probeTailCalls(),
			"tail calls in functions need a JIT that supports them: see net.core.bpf_jit_enable"),
	}

	// A function that uses all 512 bytes of stack loads only if its caller's empty frame counts as 0.
	wholeStack := probeCalled(nil, asm.StoreImm(asm.RFP, -512, 0, asm.Word))
	s.Features = datapath.Features{Freplace: s.Freplace == nil, SmallFrames: wholeStack == nil}
	return s, nil
}

// unsupported adds the requirement to the error of a probe.
func unsupported(err error, requirement string) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w (%w): %s", errors.ErrUnsupported, errnoOf(err), requirement)
}

// errnoOf returns the bare errno, without cilium/ebpf's hint, which blames RLIMIT_MEMLOCK for every EPERM.
func errnoOf(err error) error {
	var errno unix.Errno
	if errors.As(err, &errno) {
		return errno
	}
	return err
}

// probeList queries an interface that cannot exist. A kernel without the attach type fails before it looks for
// the interface.
func probeList(attachType ebpf.AttachType) error {
	_, _, err := query(0, attachType)
	return except(err, unix.ENODEV)
}

func probeTailCalls() error {
	return probeCalled(
		map[string]*ebpf.MapSpec{"calls": {Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1}},
		asm.LoadMapPtr(asm.R2, 0).WithReference("calls"), asm.Mov.Imm(asm.R3, 0), asm.FnTailCall.Call(),
	)
}

// probeCalled loads a dispatcher that calls the code as a function.
func probeCalled(maps map[string]*ebpf.MapSpec, code ...asm.Instruction) error {
	const name = "probe"
	spec := &ebpf.CollectionSpec{Maps: maps, Programs: map[string]*ebpf.ProgramSpec{name: {
		Name: name, Type: ebpf.SchedCLS, License: "MIT", Instructions: append(code, asm.Mov.Imm(asm.R0, 0), asm.Return()),
	}}}
	hook := datapath.Hook{
		Owner: name, Name: name, Entrypoint: name, Kind: datapath.Post, Collection: spec, Program: name,
		Composition: datapath.Called,
	}

	plan, err := datapath.NewPlan(spec, []datapath.Hook{hook},
		datapath.Options{CallOriginal: true, Features: datapath.Features{SmallFrames: true}})
	if err != nil {
		return err
	}

	loaded, err := ebpf.NewCollection(plan.Build())
	if err == nil {
		loaded.Close()
	}
	return err
}
