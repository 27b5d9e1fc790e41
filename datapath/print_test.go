package datapath_test

import (
	"flag"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// A plan uses the kernel's names for types and verdicts.
func TestNamesOfVerdicts(t *testing.T) {
	for _, tc := range []struct {
		program ebpf.ProgramType
		attach  ebpf.AttachType
		name    string
		rule    string // the names of the verdicts -1 to 3 and 7
	}{
		{ebpf.XDP, 0, "XDP", "PROCEED(-1) or XDP_ABORTED(0) or XDP_DROP(1) or XDP_PASS(2) or XDP_TX(3) or 7"},
		{
			ebpf.SchedCLS, 0, "TC",
			"TC_ACT_UNSPEC(-1) or TC_ACT_OK(0) or TC_ACT_RECLASSIFY(1) or TC_ACT_SHOT(2) or " +
				"TC_ACT_PIPE(3) or TC_ACT_REDIRECT(7)",
		},
		{
			ebpf.SchedACT, 0, "TC",
			"TC_ACT_UNSPEC(-1) or TC_ACT_OK(0) or TC_ACT_RECLASSIFY(1) or TC_ACT_SHOT(2) or " +
				"TC_ACT_PIPE(3) or TC_ACT_REDIRECT(7)",
		},
		{ebpf.SchedCLS, ebpf.AttachTCXEgress, "TCX", "NEXT(-1) or PASS(0) or 1 or DROP(2) or 3 or REDIRECT(7)"},
		{ebpf.SchedCLS, ebpf.AttachNetkitPeer, "netkit", "NEXT(-1) or PASS(0) or 1 or DROP(2) or 3 or REDIRECT(7)"},
		{ebpf.CGroupSKB, ebpf.AttachCGroupInetIngress, "cgroup_skb", "PROCEED(-1) or DENY(0) or ALLOW(1) or 2 or 3 or 7"},
		{
			ebpf.CGroupSKB, ebpf.AttachCGroupInetEgress, "cgroup_skb",
			"PROCEED(-1) or DENY(0) or ALLOW(1) or DENY_CN(2) or ALLOW_CN(3) or 7",
		},
		{
			ebpf.CGroupSockAddr, ebpf.AttachCGroupInet6Bind, "cgroup sock_addr",
			"PROCEED(-1) or DENY(0) or ALLOW(1) or DENY(2) or ALLOW_ANY_PORT(3) or 7",
		},
		{
			ebpf.CGroupSockAddr, ebpf.AttachCGroupInet4Connect, "cgroup sock_addr",
			"PROCEED(-1) or DENY(0) or ALLOW(1) or 2 or 3 or 7",
		},
		{
			ebpf.CGroupSock, ebpf.AttachCGroupInetSockCreate, "cgroup sock", "PROCEED(-1) or DENY(0) or ALLOW(1) or 2 or 3 or 7",
		},
		{ebpf.SockOps, ebpf.AttachCGroupSockOps, "sock_ops", "PROCEED(-1) or NO_REPLY(0) or REPLY(1) or 2 or 3 or 7"},
		{ebpf.SkLookup, ebpf.AttachSkLookup, "sk_lookup", "PROCEED(-1) or SK_DROP(0) or SK_PASS(1) or 2 or 3 or 7"},
	} {
		h := hook(datapath.Pre, "a", program(tc.program, tc.attach, 1))
		h.Proceed = []int32{-1, 0, 1, 2, 3, 7}
		plan := mustPlan(t, program(tc.program, tc.attach, 1), []datapath.Hook{h}, datapath.Options{})
		assert.Contains(t, plan.String(), "entry ("+tc.name+")\n")
		assert.Contains(t, plan.String(), "  "+tc.rule+" continues")
	}
}

// If main saves registers around pasted code, the plan shows the necessary stack.
func TestPlanShowsItsStack(t *testing.T) {
	var greedy []asm.Instruction
	for r := asm.R6; r <= asm.R9; r++ {
		greedy = append(greedy, asm.Mov.Imm(r, 0))
	}
	stack := func(before ...asm.Instruction) string {
		plan := mustPlan(t, program(ebpf.XDP, 0, 2),
			[]datapath.Hook{hook(datapath.Post, "a", program(ebpf.XDP, 0, -1, before...))}, datapath.Options{})
		return plan.String()
	}
	assert.NotContains(t, stack(), "stack:")
	assert.Contains(t, stack(using(24)), "  stack: 24 bytes\n")
	assert.Contains(t, stack(append(greedy, using(24))...),
		"  stack: 40 bytes, 16 of them to save registers around inlined code\n")
}

var _ = flag.Bool("update", false, "rewrite the golden files")

// mustPlan is NewPlan for hooks that are valid.
func mustPlan(t testing.TB, spec *ebpf.CollectionSpec, hooks []datapath.Hook, o datapath.Options) *datapath.Plan {
	t.Helper()
	plan, err := datapath.NewPlan(spec, hooks, o)
	require.NoError(t, err)
	return plan
}

// program returns a collection with one program, "entry", that runs other instructions and returns a verdict.
func program(typ ebpf.ProgramType, attach ebpf.AttachType,
	verdict int32, before ...asm.Instruction,
) *ebpf.CollectionSpec {
	return &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"entry": {
		Name: "entry", Type: typ, AttachType: attach, License: "MIT",
		Instructions: append(asm.Instructions(before), asm.Mov.Imm(asm.R0, verdict), asm.Return()),
	}}}
}

// using returns instructions that use a number of bytes of stack.
func using(bytes int16) asm.Instruction { return asm.StoreImm(asm.RFP, -bytes, 0, asm.Word) }

// tailCall returns a program that tail-calls through a map.
func tailCall(typ ebpf.ProgramType, attach ebpf.AttachType, verdict int32) *ebpf.CollectionSpec {
	spec := program(typ, attach, verdict, asm.LoadMapPtr(asm.R2, 0).WithReference("progs"),
		asm.Mov.Imm(asm.R3, 0), asm.FnTailCall.Call())
	spec.Maps = map[string]*ebpf.MapSpec{"progs": {
		Name: "progs", Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1,
	}}
	return spec
}

func long(n int) []asm.Instruction {
	var insns []asm.Instruction
	for range n {
		insns = append(insns, asm.Mov.Imm(asm.R1, 0))
	}
	return insns
}

func hook(kind datapath.Kind, name string, code *ebpf.CollectionSpec) datapath.Hook {
	return datapath.Hook{Owner: "acme", Name: name, Entrypoint: "entry", Kind: kind, Collection: code, Program: "entry"}
}

func TestPlanPrintsItself(t *testing.T) {
	const xdp, cgroup = ebpf.XDP, ebpf.CGroupSockAddr
	pre, post, observer := datapath.Pre, datapath.Post, datapath.Observer
	proceed := func(attach ebpf.AttachType) *ebpf.CollectionSpec { return program(xdp, attach, -1) }
	for _, tc := range []struct {
		name    string
		spec    *ebpf.CollectionSpec
		hooks   []datapath.Hook
		options datapath.Options
	}{
		{name: "none", spec: proceed(0)},
		{
			name: "pre-only", spec: tailCall(xdp, 0, 2),
			hooks: []datapath.Hook{hook(pre, "a", proceed(0)), hook(pre, "b", program(xdp, 0, -1, long(600)...))},
		},
		{
			name: "every-composition", spec: tailCall(xdp, 0, 2),
			hooks: []datapath.Hook{
				hook(pre, "small", proceed(0)),
				hook(pre, "tail", tailCall(xdp, 0, -1)),
				hook(pre, "slot", nil),
				hook(post, "stack", program(xdp, 0, -1, using(480))),
				{
					Owner: "acme", Name: "mask", Entrypoint: "entry", Kind: post, Collection: proceed(0), Program: "entry",
					Proceed: []int32{2, 3}, AfterTermination: true, Composition: datapath.Called,
				},
				{Owner: "zeta", Name: "watch", Entrypoint: "entry", Kind: observer, After: []string{"gone", "acme/slot"}},
			},
			options: datapath.Options{Counters: true, Features: datapath.Features{Freplace: true}},
		},
		{
			name: "bind", spec: program(cgroup, ebpf.AttachCGroupInet4Bind, 1),
			hooks: []datapath.Hook{
				hook(pre, "a", program(cgroup, ebpf.AttachCGroupInet4Bind, 1)), hook(pre, "slot", nil),
				hook(observer, "watch", program(ebpf.Extension, 0, 0)),
			},
			options: datapath.Options{SlotsFailOpen: true, Features: datapath.Features{Freplace: true}},
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			plan := mustPlan(t, tc.spec, tc.hooks, tc.options)
			testenv.Golden(t, "testdata/plan-"+tc.name+".txt", plan.String())
		})
	}
}

func TestIgnored(t *testing.T) {
	h := hook(datapath.Post, "a", program(ebpf.XDP, 0, -1))
	h.Before, h.After = []string{"acme", "gone/x"}, []string{"other"}
	plan := mustPlan(t, program(ebpf.XDP, 0, 2),
		[]datapath.Hook{hook(datapath.Post, "b", program(ebpf.XDP, 0, -1)), h}, datapath.Options{})
	of := datapath.Constraint{Entrypoint: "entry", Kind: datapath.Post, Owner: "acme", Hook: "a"}
	before, after := of, of
	before.Target = "gone/x"
	after.Target, after.After = "other", true
	assert.Equal(t, []datapath.Constraint{after, before}, plan.Ignored())
	plan.Ignored()[0].Target = "changed"
	assert.Equal(t, "other", plan.Ignored()[0].Target, "each call returns a copy")
}
