package datapath_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
)

// compositions returns the composition of each part from a printed plan: "original=pasted".
func compositions(t *testing.T, spec *ebpf.CollectionSpec, hooks []datapath.Hook, o datapath.Options) string {
	t.Helper()
	plan := mustPlan(t, spec, hooks, o)
	var texts []string
	for line := range strings.Lines(plan.String()) {
		fields := strings.Fields(line)
		switch {
		case fields[0] == "original":
			texts = append(texts, "original="+fields[2])
		case strings.HasPrefix(fields[1], "acme/"):
			texts = append(texts, strings.TrimPrefix(fields[1], "acme/")+"="+fields[2])
		}
	}
	return strings.Join(texts, " ")
}

func TestChoiceOfComposition(t *testing.T) {
	const xdp = ebpf.XDP
	pre, post := datapath.Pre, datapath.Post
	small := datapath.Options{Features: datapath.Features{SmallFrames: true}}
	code := func(before ...asm.Instruction) *ebpf.CollectionSpec { return program(xdp, 0, -1, before...) }
	forced := func(h datapath.Hook, c datapath.Composition) datapath.Hook { h.Composition = c; return h }
	for _, tc := range []struct {
		name    string
		spec    *ebpf.CollectionSpec
		hooks   []datapath.Hook
		options datapath.Options
		want    string
	}{
		{
			"small code is pasted", code(), []datapath.Hook{hook(pre, "a", code()), hook(post, "b", code())}, small,
			"a=pasted original=pasted b=pasted",
		},
		{"nothing waits for the original", code(), []datapath.Hook{hook(pre, "a", code())}, small, "a=pasted original=in"},
		{
			"not even for one that tail-calls", tailCall(xdp, 0, 2), []datapath.Hook{hook(pre, "a", code())}, small,
			"a=pasted original=in",
		},
		{
			"an original that tail-calls comes back", tailCall(xdp, 0, 2), []datapath.Hook{hook(post, "b", code())}, small,
			"original=called b=pasted",
		},
		{
			"a hook that tail-calls comes back", code(),
			[]datapath.Hook{hook(pre, "a", tailCall(xdp, 0, -1)), hook(pre, "b", code())}, small,
			"a=called b=pasted original=in",
		},
		{
			"512 instructions", code(), []datapath.Hook{hook(pre, "a", code(long(510)...)), hook(pre, "b", code(long(511)...))},
			small, "a=pasted b=called original=in",
		},
		{
			"another limit", code(), []datapath.Hook{hook(pre, "a", code(long(8)...)), hook(pre, "b", code(long(9)...))},
			datapath.Options{PasteLimit: 10}, "a=pasted b=called original=in",
		},
		{
			"a large original", code(long(5000)...), []datapath.Hook{hook(post, "b", code())}, small, "original=called b=pasted",
		},
		{"as requested", code(), []datapath.Hook{
			forced(hook(pre, "a", code(long(600)...)), datapath.Pasted), forced(hook(post, "b", code()), datapath.Called),
		}, datapath.Options{CallOriginal: true}, "a=pasted original=called b=called"},
		{
			"a full frame is pasted when it is alone", code(), []datapath.Hook{hook(pre, "a", code(using(512)))}, small,
			"a=pasted original=in",
		},
		{
			"a full frame above a called function", code(),
			[]datapath.Hook{hook(pre, "a", code(using(512))), forced(hook(pre, "b", code(using(16))), datapath.Called)}, small,
			"a=called b=called original=in",
		},
		{
			"240 bytes above a tail call", tailCall(xdp, 0, 2),
			[]datapath.Hook{hook(pre, "a", code(using(240))), hook(post, "b", code())}, small,
			"a=pasted original=called b=pasted",
		},
		{
			"248 bytes above a tail call", tailCall(xdp, 0, 2),
			[]datapath.Hook{hook(pre, "a", code(using(248))), hook(post, "b", code())}, small,
			"a=called original=called b=pasted",
		},
		{
			"224 bytes above a tail call, before 6.9", tailCall(xdp, 0, 2),
			[]datapath.Hook{hook(pre, "a", code(using(224))), hook(post, "b", code())}, datapath.Options{},
			"a=pasted original=called b=pasted",
		},
		{
			"240 bytes above a tail call, before 6.9", tailCall(xdp, 0, 2),
			[]datapath.Hook{hook(pre, "a", code(using(240))), hook(post, "b", code())}, datapath.Options{},
			"a=called original=called b=pasted",
		},
		{
			"the original's frame above a tail call", code(using(300)), []datapath.Hook{hook(pre, "a", tailCall(xdp, 0, -1))},
			small, "a=called original=called",
		},
		{
			"a large original with a full frame is too deep as a function, before 6.9", code(append(long(5000), using(512))...),
			[]datapath.Hook{hook(post, "b", code())}, datapath.Options{}, "original=pasted b=pasted",
		},
		{
			"480 bytes above a slot, before 6.9", code(), []datapath.Hook{hook(pre, "a", code(using(480))), hook(pre, "b", nil)},
			datapath.Options{Features: datapath.Features{Freplace: true}}, "a=pasted b=slot original=in",
		},
		{
			"a full frame above a slot, since", code(), []datapath.Hook{hook(pre, "a", code(using(512))), hook(pre, "b", nil)},
			datapath.Options{Features: datapath.Features{Freplace: true, SmallFrames: true}}, "a=pasted b=slot original=in",
		},
		{
			"and is one since", code(append(long(5000), using(512))...), []datapath.Hook{hook(post, "b", code())}, small,
			"original=called b=pasted",
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			assert.Equal(t, tc.want, compositions(t, tc.spec, tc.hooks, tc.options))
		})
	}
}

// Jumps over pasted code span at most some 32000 instructions. Code beyond this limit is called.
func TestManyLargeHooks(t *testing.T) {
	var hooks []datapath.Hook
	for i := range 100 {
		hooks = append(hooks, hook(datapath.Pre, fmt.Sprintf("%03d", i), program(ebpf.XDP, 0, -1, long(500)...)))
	}
	text := compositions(t, program(ebpf.XDP, 0, 2), hooks, datapath.Options{})
	assert.Contains(t, text, "000=pasted")
	assert.Contains(t, text, "099=called")
}

func TestTooManyFunctions(t *testing.T) {
	var hooks []datapath.Hook
	for i := range 254 {
		h := hook(datapath.Pre, fmt.Sprintf("%03d", i), program(ebpf.XDP, 0, -1))
		h.Composition = datapath.Called
		hooks = append(hooks, h)
	}
	calling := program(ebpf.XDP, 0, -1, asm.Call.Label("a"))
	calling.Programs["entry"].Instructions = append(calling.Programs["entry"].Instructions,
		asm.Mov.Imm(asm.R0, 0).WithSymbol("a"), asm.Return())
	hooks = append(hooks, hook(datapath.Pre, "last", calling))
	_, err := datapath.NewPlan(program(ebpf.XDP, 0, 2), hooks, datapath.Options{})
	require.NoError(t, err, "254 hooks, a function of the last one, and main")

	hooks[254].Composition = datapath.Called
	_, err = datapath.NewPlan(program(ebpf.XDP, 0, 2), hooks, datapath.Options{})
	require.ErrorContains(t, err,
		`hook "acme/last" at entrypoint "entry": contributes 2 of 257 functions, but the kernel allows 256: inline functions`)

	for i := range hooks { // each hook brings one function, so the error names the entrypoint
		hooks[i] = hook(datapath.Pre, hooks[i].Name, nil)
	}
	slots := datapath.Options{Features: datapath.Features{Freplace: true}}
	mustPlan(t, program(ebpf.XDP, 0, 2), hooks, slots)
	_, err = datapath.NewPlan(program(ebpf.XDP, 0, 2), append(hooks, hook(datapath.Post, "a", nil)), slots)
	require.ErrorContains(t, err,
		`entrypoint "entry": would have 257 functions, but the kernel allows 256: inline functions, `+
			"or use fewer Called and Slot hooks")
}

// withMaps returns a program that uses its own arrays.
func withMaps(n int) *ebpf.CollectionSpec {
	spec := program(ebpf.XDP, 0, -1)
	spec.Maps = map[string]*ebpf.MapSpec{}
	entry := spec.Programs["entry"]
	for i := range n {
		name := fmt.Sprintf("m%d", i)
		spec.Maps[name] = &ebpf.MapSpec{Name: name, Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1}
		entry.Instructions = append(asm.Instructions{asm.LoadMapPtr(asm.R1, 0).WithReference(name)}, entry.Instructions...)
	}
	return spec
}

func TestTooManyMaps(t *testing.T) {
	shared := withMaps(2)
	hooks := []datapath.Hook{
		hook(datapath.Pre, "a", withMaps(30)), hook(datapath.Pre, "b", shared), hook(datapath.Post, "c", shared),
	}
	plan := func(original int, o datapath.Options) error {
		_, err := datapath.NewPlan(withMaps(original), hooks, o)
		return err
	}
	require.NoError(t, plan(32, datapath.Options{}), "30, 2 that are shared, and 32")
	require.NoError(t, plan(31, datapath.Options{Counters: true}), "and the counters'")
	require.ErrorContains(t, plan(33, datapath.Options{}),
		`entrypoint "entry": contributes 33 of 65 maps, but the kernel allows 64: share maps`)
	require.ErrorContains(t, plan(32, datapath.Options{Counters: true}), "65 maps")
	hooks = append(hooks, hook(datapath.Pre, "d", withMaps(35)))
	require.ErrorContains(t, plan(0, datapath.Options{}), `hook "acme/d" at entrypoint "entry": contributes 35 of 67 maps`)

	hooks = nil
	for i := range 65 {
		hooks = append(hooks, hook(datapath.Pre, fmt.Sprint(i), withMaps(1)))
	}
	require.ErrorContains(t, plan(0, datapath.Options{}),
		`entrypoint "entry": would have 65 maps, but the kernel allows 64`)
}

// Loaded maps count too, each once.
func TestMapsThatAreLoaded(t *testing.T) {
	with := func(from, to int) *ebpf.CollectionSpec {
		spec := program(ebpf.XDP, 0, -1)
		entry := spec.Programs["entry"]
		for fd := from; fd < to; fd++ {
			entry.Instructions = append(asm.Instructions{asm.LoadMapPtr(asm.R1, fd)}, entry.Instructions...)
		}
		return spec
	}
	mustPlan(t, with(0, 40), []datapath.Hook{hook(datapath.Pre, "a", with(20, 64))}, datapath.Options{})
	_, err := datapath.NewPlan(with(0, 40), []datapath.Hook{hook(datapath.Pre, "a", with(20, 65))}, datapath.Options{})
	require.ErrorContains(t, err, "65 maps")
}

// callChain returns a program that calls a function that calls a function, and so on, n functions in all.
func callChain(n int) *ebpf.CollectionSpec {
	spec := program(ebpf.XDP, 0, -1)
	var insns asm.Instructions
	for i := range n {
		first := asm.Mov.Imm(asm.R0, -1).WithSymbol(fmt.Sprintf("f%d", i))
		insns = append(insns, first)
		if i < n-1 {
			insns = append(insns, asm.Call.Label(fmt.Sprintf("f%d", i+1)))
		}
		insns = append(insns, asm.Return())
	}
	spec.Programs["entry"].Instructions = insns
	return spec
}

// Eight functions can be active at once. Pasted code needs one function less.
func TestDepthOfCalls(t *testing.T) {
	small := datapath.Options{Features: datapath.Features{SmallFrames: true}}
	plan := func(n int, c datapath.Composition) error {
		h := hook(datapath.Pre, "a", callChain(n))
		h.Composition = c
		_, err := datapath.NewPlan(program(ebpf.XDP, 0, 2), []datapath.Hook{h}, small)
		return err
	}
	require.NoError(t, plan(8, datapath.Pasted))
	require.NoError(t, plan(7, datapath.Called))
	require.ErrorContains(t, plan(9, datapath.Pasted),
		`hook "acme/a" at entrypoint "entry": has a call depth of 9, but the kernel allows 8`)
	require.ErrorContains(t, plan(8, datapath.Called),
		"call depth of 9, but the kernel allows 8: inline")
}

// Only programs that can be interrupted on their processor count atomically.
func TestCountersLockWhereTheyMust(t *testing.T) {
	for typ, locked := range map[ebpf.ProgramType]bool{
		ebpf.XDP: false, ebpf.SchedCLS: false, ebpf.CGroupSKB: true, ebpf.SkLookup: true,
	} {
		plan := mustPlan(t, program(typ, 0, 1), []datapath.Hook{hook(datapath.Pre, "a", program(typ, 0, 1))},
			datapath.Options{Counters: true})
		atomic := 0
		for _, ins := range plan.Build().Programs["entry"].Instructions {
			if ins.OpCode.Mode() == asm.AtomicMode && ins.OpCode.Class() == asm.StXClass {
				atomic++
			}
		}
		assert.Equal(t, locked, atomic > 0, typ)
	}
}

// describe makes the hook's program an Extension, with the BTF of a function that takes a context and numbers.
func describe(h *datapath.Hook, context string, numbers ...string) {
	proto := &btf.FuncProto{
		Return: &btf.Int{Name: "int", Size: 4, Encoding: btf.Signed},
		Params: []btf.FuncParam{{Name: "ctx", Type: &btf.Pointer{Target: &btf.Const{Type: &btf.Struct{Name: context}}}}},
	}
	for _, name := range numbers {
		proto.Params = append(proto.Params, btf.FuncParam{Name: "n", Type: &btf.Int{Name: name, Size: 4}})
	}
	p := h.Collection.Programs[h.Program]
	p.Type = ebpf.Extension
	p.Instructions[0] = btf.WithFuncMetadata(p.Instructions[0].WithSymbol("f"),
		&btf.Func{Name: "f", Type: proto, Linkage: btf.GlobalFunc})
}

// A hook is accepted if its BTF fits.
func TestHooksWithBTF(t *testing.T) {
	for kind, numbers := range map[datapath.Kind][]string{
		datapath.Pre: nil, datapath.Post: {"unsigned int"}, datapath.Observer: {"int"},
	} {
		h := hook(kind, "a", program(ebpf.XDP, 0, -1))
		describe(&h, "xdp_md", numbers...)
		_, err := datapath.NewPlan(program(ebpf.XDP, 0, 2), []datapath.Hook{h}, datapath.Options{})
		require.NoError(t, err, kind)
	}
	h := hook(datapath.Observer, "a", program(ebpf.XDP, 0, -1))
	describe(&h, "xdp_md")
	_, err := datapath.NewPlan(program(ebpf.XDP, 0, 2), []datapath.Hook{h}, datapath.Options{})
	require.NoError(t, err, "an observer that does not want the verdict")
}

// Both types of TC programs have the same context and the same verdicts, so hooks of one fit the other.
func TestHooksOfEitherTCType(t *testing.T) {
	for _, types := range [][2]ebpf.ProgramType{{ebpf.SchedCLS, ebpf.SchedACT}, {ebpf.SchedACT, ebpf.SchedCLS}} {
		plan := mustPlan(t, program(types[0], 0, 0),
			[]datapath.Hook{hook(datapath.Pre, "a", program(types[1], 0, -1))}, datapath.Options{})
		assert.Equal(t, types[0], plan.Build().Programs["entry"].Type)
	}
}

func TestEmptySlotsOfTypesThatCannotDeny(t *testing.T) {
	for attach, verdict := range map[ebpf.AttachType]int32{
		ebpf.AttachCGroupUDP4Recvmsg: 1, ebpf.AttachCGroupUDP4Sendmsg: 0,
	} {
		plan := mustPlan(t, program(ebpf.CGroupSockAddr, attach, 1), []datapath.Hook{hook(datapath.Pre, "a", nil)},
			datapath.Options{Features: datapath.Features{Freplace: true}})
		assert.Equal(t, verdict, plan.Slots()[0].Verdict, attach)
		assert.Contains(t, plan.Slots()[0].Hook.Proceed, int32(1))
	}
}

// A program that is bound to a device accepts hooks that are bound to the same device or not bound, and stays bound.
func TestDeviceBoundPrograms(t *testing.T) {
	bound := func(ifindex uint32) *ebpf.CollectionSpec {
		spec := program(ebpf.XDP, 0, -1)
		spec.Programs["entry"].Ifindex = ifindex
		return spec
	}
	for _, tc := range []struct {
		entry uint32
		hooks []uint32
		fits  bool
	}{
		{7, []uint32{7}, true}, {7, []uint32{7, 7}, true}, {7, []uint32{0, 7}, true}, {0, []uint32{0}, true},
		{7, []uint32{7, 8}, false}, {0, []uint32{0, 7}, false},
	} {
		var hooks []datapath.Hook
		for i, ifindex := range tc.hooks {
			hooks = append(hooks, hook(datapath.Pre, fmt.Sprint(i), bound(ifindex)))
		}
		plan, err := datapath.NewPlan(bound(tc.entry), hooks, datapath.Options{})
		if tc.fits {
			require.NoError(t, err, "%v", tc)
			assert.Equal(t, tc.entry, plan.Build().Programs["entry"].Ifindex)
		} else {
			require.ErrorContains(t, err, "unset Ifindex", "%v", tc)
		}
	}
}

func TestSlotsOfAProgramInAnArray(t *testing.T) {
	spec := tailCall(ebpf.XDP, 0, 2)
	spec.Maps["progs"].Contents = []ebpf.MapKV{{Key: uint32(0), Value: "entry"}}
	_, err := datapath.NewPlan(spec, []datapath.Hook{hook(datapath.Pre, "a", nil)},
		datapath.Options{Features: datapath.Features{Freplace: true}})
	require.ErrorContains(t, err,
		`hook "acme/a" at entrypoint "entry": is a slot of a program that the map "progs" holds for tail calls`)
	require.ErrorContains(t, err, "set Hook.Collection")
	forced := hook(datapath.Pre, "a", program(ebpf.XDP, 0, -1))
	forced.Composition = datapath.Slot
	_, err = datapath.NewPlan(spec, []datapath.Hook{forced}, datapath.Options{Features: datapath.Features{Freplace: true}})
	require.ErrorContains(t, err, "leave Composition at Auto")
	mustPlan(t, spec, []datapath.Hook{hook(datapath.Pre, "a", program(ebpf.XDP, 0, -1))}, datapath.Options{})
}

// The caller names the programs that it puts into an array later: an empty slot there would always deny.
func TestSlotsOfAProgramForAnArray(t *testing.T) {
	o := datapath.Options{Features: datapath.Features{Freplace: true}, TailCalled: "entry"}
	_, err := datapath.NewPlan(program(ebpf.XDP, 0, 2), []datapath.Hook{hook(datapath.Pre, "a", nil)}, o)
	assert.ErrorContains(t, err,
		"PROG_ARRAY: set Hook.Collection")
	mustPlan(t, program(ebpf.XDP, 0, 2),
		[]datapath.Hook{hook(datapath.Pre, "a", program(ebpf.XDP, 0, -1))}, o)
	o.TailCalled = "gone"
	_, err = datapath.NewPlan(program(ebpf.XDP, 0, 2), nil, o)
	assert.ErrorContains(t, err, `no program "gone", which is in TailCalled: use entry`)
}

// Other libraries can read a built program like a program from an object file: its jumps have distances, and only
// functions have names.
func TestJumpsHaveDistances(t *testing.T) {
	called := hook(datapath.Post, "b", program(ebpf.XDP, 0, -1))
	called.Composition = datapath.Called
	hooks := []datapath.Hook{
		hook(datapath.Pre, "a", program(ebpf.XDP, 0, -1)), called, hook(datapath.Observer, "c", program(ebpf.XDP, 0, 0)),
	}
	plan := mustPlan(t, program(ebpf.XDP, 0, 2), hooks, datapath.Options{Counters: true})
	for _, ins := range plan.Build().Programs["entry"].Instructions {
		if op := ins.OpCode.JumpOp(); op != asm.InvalidJumpOp && op != asm.Call {
			assert.Empty(t, ins.Reference())
		}
		assert.Equal(t, ins.Symbol() != "", btf.FuncMetadata(&ins) != nil)
	}
}
