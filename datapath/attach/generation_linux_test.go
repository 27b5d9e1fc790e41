package attach_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/datapath/internal/bpf"
)

func TestActivateAsOne(t *testing.T) {
	t.Parallel()
	kinds := []kind{tcx, clsact, xdp, cgroup, tailCall}
	w := newWire(t, kinds...)
	a, plan := w.open(t, "a"), must(design{Kinds: kinds, TailCalls: true}.plan())(t)
	before, after := w.points(kinds[:4]...), w.points(kinds[1:]...)
	old, f := must(a.Apply(plan, before))(t), w.trickle(t, kinds[1:4]...)
	g := must(a.Load(plan, attach.LoadOptions{}))(t)
	require.ErrorContains(t, g.Activate(w.failing(w.points(kinds[1:]...))), `"absent"`)
	requireRuns(t, a, old, before)
	require.NoError(t, g.Activate(after))
	require.NoError(t, g.Discard())
	requireRuns(t, a, g, after)
	assert.Equal(t, []string{"1-replaced", "2-active", "links"}, files(t, w.Root+"/a"))
	assert.ErrorContains(t, old.Activate(nil), "it is replaced")
	require.NoError(t, a.Rollback())
	require.NoError(t, attach.Retire(a))
	requireRuns(t, a, old, before)
	assert.Empty(t, names(t, w.point(tailCall)))
	assert.ErrorContains(t, a.Rollback(), "does not have a previous generation")
	f.check(t)
}

func TestAddAndRemoveOutliveRollback(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	a, plan := w.open(t, "a"), guarded(t, tcx, clsact)
	require.ErrorContains(t, a.Add(w.point(tcx), "tcx"), "call Apply first")
	old := must(a.Apply(plan, w.points(tcx)))(t)
	require.NoError(t, must(a.Load(plan, attach.LoadOptions{}))(t).Activate(nil))
	for range 2 {
		require.NoError(t, a.Add(w.point(clsact), "clsact"))
		require.NoError(t, a.Remove(w.point(tcx)))
	}
	assert.ErrorContains(t, a.Add(w.point(clsact), "extra"), "remove it first")
	require.NoError(t, a.Rollback())
	requireRuns(t, a, old, w.points(clsact))
}

// Hooks come and go down to none, and the remaining hooks keep their order and their Proceed values.
func TestFillDrainRefill(t *testing.T) {
	t.Parallel()
	eachKind(t, []kind{tcx, xdp}, func(t *testing.T, w *wire, k kind) {
		a, v, trace := w.open(t, "a"), k.verdicts(), datapathtest.NewTrace(t)
		for _, ids := range [][]int32{{7, 3, 11, 1, 9, 5, 2, 10, 4, 8, 6}, {9, 2}, nil, {5, 9, 2}} {
			var hooks []datapath.Hook
			for _, id := range ids {
				code := k.guard(-1) // only the packet of the kind is recorded, and proceeds with the verdict that drops
				code = slices.Concat(code[:len(code)-1], trace.Record(id), exit(v.drop))
				hooks = append(hooks, datapath.Hook{
					Owner: "o", Name: fmt.Sprintf("%02d", id), Priority: int(id / 2), Entrypoint: k.String(), Kind: datapath.Pre,
					Collection: single(v.typ, "hook", code), Program: "hook", Proceed: []int32{-1, v.drop},
				})
			}
			must(a.Apply(must(datapath.NewPlan(single(v.typ, k.String(), exit(v.pass)), hooks, datapath.Options{}))(t),
				w.points(k)))(t)
			assert.False(t, w.guards(t, k))
			assert.Equal(t, fmt.Sprint(slices.Sorted(slices.Values(ids))), fmt.Sprint(trace.Take(t)))
			assert.Len(t, must(a.Status())(t).Hooks, len(ids))
		}
	})
}

func cell(name string, contents ...ebpf.MapKV) *ebpf.MapSpec {
	return &ebpf.MapSpec{Name: name, Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1, Contents: contents}
}

func TestMapsAreCarriedOver(t *testing.T) {
	t.Parallel()
	w := &wire{paths: paths{Root: bpffs(t)}}
	spec, one := single(ebpf.SchedCLS, "p", exit(-1)), ebpf.MapKV{Key: uint32(0), Value: []byte{1, 0, 0, 0}}
	spec.Maps = map[string]*ebpf.MapSpec{
		"state": cell("state"), "config": cell("config", one), ".data": cell(".data", one),
		".rodata": cell(".rodata", one), "calls": arrayOf("p"),
		"outer": {
			Type: ebpf.ArrayOfMaps, KeySize: 4, ValueSize: 4, MaxEntries: 1, InnerMap: cell(""),
			Contents: []ebpf.MapKV{{Key: uint32(0), Value: "config"}},
		},
	}
	spec.Variables = map[string]*ebpf.VariableSpec{"v": {Name: "v", SectionName: ".data", Value: []byte{1, 0, 0, 0}}}
	ids := map[string]ebpf.MapID{}
	kept := func(o attach.LoadOptions) (names []string) { // across a restart
		a := w.open(t, "a")
		defer a.Close()
		g := must(a.Load(bare(t, spec), o))(t)
		require.NoError(t, g.Activate(attach.Points{}))
		for name, m := range g.Collection.Maps {
			id, _ := must(m.Info())(t).ID()
			if id == ids[name] {
				names = append(names, name)
			}
			ids[name] = id
		}
		return slices.Sorted(slices.Values(names))
	}
	assert.Empty(t, kept(attach.LoadOptions{}))
	assert.Equal(t, []string{".data", "config", "outer", "state"}, kept(attach.LoadOptions{}))
	assert.Equal(t, []string{".data", "state"}, kept(attach.LoadOptions{Fresh: []string{"config"}}))
	require.NoError(t, spec.Variables["v"].Set(uint32(2)))
	spec.Maps["config"].Contents[0].Value = uint32(2)
	assert.Equal(t, []string{"state"}, kept(attach.LoadOptions{}))

	spec.Maps["state"].ValueSize++
	a := w.open(t, "a")
	assert.ErrorIs(t, failure(a.Apply(bare(t, spec), nil)), ebpf.ErrMapIncompatible)
	assert.ErrorContains(t, failure(a.Load(bare(t, spec), attach.LoadOptions{Fresh: []string{"slate"}})), `no map "slate"`)
	shared := ebpf.CollectionOptions{MapReplacements: map[string]*ebpf.Map{"calls": a.Active().Collection.Maps["calls"]}}
	assert.ErrorContains(t, failure(a.Load(bare(t, spec), attach.LoadOptions{Collection: shared})),
		"would run before the activation")
	require.NoError(t, a.Close())
	assert.Equal(t, []string{".data", "config", "outer"}, kept(attach.LoadOptions{FreshIfIncompatible: true}))
}

// The caller's loader can omit a program that does not load, and a map that it pins by name outlives the attachment.
func TestOwnLoader(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	a, spec := w.open(t, "a"), single(ebpf.SchedCLS, "tcx", tcx.guard(-1))
	spec.Programs["broken"] = program(ebpf.SchedCLS, "broken", asm.Instructions{asm.Return()})
	spec.Maps = map[string]*ebpf.MapSpec{"shared": cell("shared"), "own": cell("own")}
	spec.Maps["shared"].Pinning = ebpf.PinByName
	var replaced []int
	for range 2 {
		g := must(a.Load(bare(t, spec), attach.LoadOptions{
			Collection: ebpf.CollectionOptions{Maps: ebpf.MapOptions{PinPath: w.Root}},
			Loader: func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
				delete(spec.Programs, "broken")
				replaced = append(replaced, len(o.MapReplacements))
				return ebpf.NewCollectionWithOptions(spec, o)
			},
		}))(t)
		g.Collection.Close()
		require.NoError(t, g.Activate(w.points(tcx)))
	}
	assert.Equal(t, []int{0, 1}, replaced)
	assert.True(t, w.guards(t, tcx))
	require.NoError(t, errors.Join(a.Detach(), a.Close()))
	assert.Equal(t, []string{"shared"}, files(t, w.Root))
}

// Parsing the kernel's BTF for each pod would cost many times more than the rest of its load.
func TestLoadsShareTheKernelsTypes(t *testing.T) {
	cacheOf := func(own *btf.Cache) (used *btf.Cache) {
		var options ebpf.CollectionOptions
		*bpf.CacheOf(&options) = own
		must(temporary(t).Load(bare(t, single(ebpf.SchedCLS, "tcx", tcx.guard(-1))), attach.LoadOptions{
			Collection: options,
			Loader: func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
				used = *bpf.CacheOf(&o)
				return ebpf.NewCollectionWithOptions(spec, o)
			},
		}))(t)
		return used
	}

	const loads = 10
	caches := map[*btf.Cache]bool{}
	for range loads {
		caches[cacheOf(nil)] = true
	}
	assert.False(t, caches[nil])
	assert.Less(t, len(caches), loads, "only a module that another test loads may replace the cache")

	own := btf.NewCache()
	assert.Same(t, own, cacheOf(own))
}

func TestLoadNamesRefusedHook(t *testing.T) {
	a := temporary(t)
	bad := single(ebpf.SchedCLS, "bad", asm.Instructions{asm.LoadMem(asm.R0, asm.R1, 4000, asm.Word), asm.Return()})
	hooks := []datapath.Hook{{
		Owner: "acme", Name: "bad", Entrypoint: "p", Kind: datapath.Pre, Collection: bad, Program: "bad",
	}}
	_, err := a.Apply(must(datapath.NewPlan(single(ebpf.SchedCLS, "p", exit(-1)), hooks, datapath.Options{}))(t), nil)
	var blamed *datapath.HookError
	require.ErrorAs(t, err, &blamed)
	assert.Equal(t, "bad", blamed.Hook)
	assert.ErrorAs(t, err, new(*ebpf.VerifierError))
	assert.ErrorContains(t, failure(a.Apply(nil, nil)), "the plan is nil")
	assert.Empty(t, must(a.Status())(t).Generations)
}

// slow returns a program that sets the map "started", stays busy for about 100 ms, and returns 7 by a tail call.
func slow() *ebpf.CollectionSpec {
	function := func(name string, code asm.Instructions) asm.Instructions {
		code[0] = btf.WithFuncMetadata(code[0].WithSymbol(name),
			&btf.Func{Name: name, Type: &btf.FuncProto{Return: &btf.Int{Name: "int", Size: 4}}})
		return code
	}
	spec := single(ebpf.SchedCLS, "slow", slices.Concat(function("slow", asm.Instructions{
		asm.Mov.Reg(asm.R6, asm.R1),
		asm.LoadMapValue(asm.R1, 0, 0).WithReference("started"), asm.StoreImm(asm.R1, 0, 1, asm.Word),
		asm.Mov.Imm(asm.R1, 1<<21),
		asm.Instruction{
			OpCode: asm.LoadImmOp(asm.DWord), Dst: asm.R2, Src: asm.PseudoFunc, Constant: -1,
		}.WithReference("busy"),
		asm.Mov.Imm(asm.R3, 0), asm.Mov.Imm(asm.R4, 0), asm.FnLoop.Call(),
		asm.Mov.Reg(asm.R1, asm.R6),
	}), jump("calls"), exit(2), function("busy", append(asm.Instructions{asm.FnKtimeGetNs.Call()}, exit(0)...))))
	spec.Programs["end"] = program(ebpf.SchedCLS, "end", exit(7))
	spec.Maps = map[string]*ebpf.MapSpec{"started": cell("started"), "calls": arrayOf("end")}
	return spec
}

// A packet that is still in the old generation finishes there.
func TestRetireWaitsForPackets(t *testing.T) {
	idle, a := temporary(t), temporary(t)
	old := must(a.Apply(bare(t, slow()), nil))(t).Collection
	require.NoError(t, must(a.Load(guarded(t), attach.LoadOptions{}))(t).Activate(nil))
	p, verdict := must(old.Programs["slow"].Clone())(t), make(chan uint32, 1)
	defer p.Close()
	go func() {
		got, err := p.Run(&ebpf.RunOptions{Data: make([]byte, 64)})
		assert.NoError(t, err)
		verdict <- got
	}()
	require.Eventually(t, func() bool {
		var started uint32
		return old.Maps["started"].Lookup(uint32(0), &started) == nil && started == 1
	}, time.Minute, time.Millisecond)
	require.NoError(t, attach.Retire(idle, a))
	assert.EqualValues(t, 7, <-verdict)
	assert.Len(t, must(a.Status())(t).Generations, 1)
}

// An entrypoint never runs without its exit handler, which alone returns the verdict of the guard. Packets can be lost
// while a pair is added or removed, because a handler without its entrypoint fails closed.
func TestExitHandlerStaysBehindEntrypoint(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	a, plan := w.open(t, "a"), must(design{Kinds: []kind{tcx}, Options: datapath.Options{ExitHandlers: "tcx"}}.plan())(t)
	handler, first, last := plan.ExitHandlers()[0].Program, w.place(tcx, "*", ""), w.place(tcx, "", "*")
	must(a.Apply(guarded(t, tcx), w.points(tcx)))(t)
	f := (&flood{w: w, kinds: []kind{tcx}, patience: 10 * time.Millisecond, pause: time.Millisecond}).start(t)
	for _, points := range []attach.Points{
		{first: "tcx"}, {first: handler, last: "tcx"}, {first: "tcx", w.point(clsact): handler},
	} {
		assert.ErrorContains(t, failure(a.Apply(plan, points)), "needs its exit handler")
	}
	assert.ErrorContains(t, failure(a.Apply(plan, attach.Points{first: "tcx", w.point(tcx): handler})), "another position")
	require.NoError(t, must(a.Load(plan, attach.LoadOptions{}))(t).Activate(attach.Points{first: "tcx", last: handler}))
	assert.ErrorContains(t, a.Remove(last), "remove that point first")
	require.NoError(t, a.Rollback())
	require.NoError(t, a.Rollback())
	must(a.Apply(plan, attach.Points{first: "tcx", w.point(tcx): handler}))(t)
	neighbor(t, last, "late")
	assert.ErrorContains(t, failure(a.Apply(plan, attach.Points{w.place(tcx, "late", ""): "tcx", w.point(tcx): handler})),
		"after its exit handler")
	assert.Equal(t, "tcx "+handler+" late", names(t, first))
	must(a.Apply(plan,
		attach.Points{w.point(clsact): "tcx", attach.Clsact{Interface: w.Index, NetNS: w.NetNS, Priority: 2}: handler}))(t)
	arrived := func() int64 { return f.rounds.Load() - f.lost.Load() } // on a busy machine, late packets count as lost
	before := arrived()
	require.Eventually(t, func() bool { return arrived() > before+2 }, time.Minute, time.Millisecond)
	assert.Zero(t, f.escaped.Load())
}
