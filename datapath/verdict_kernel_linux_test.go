package datapath_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// verdictCase is a chain around an original. In a trace, "a" means that hook a ran, "a(2)" that it got the verdict 2,
// and "*" that the original ran.
type verdictCase struct {
	name     string
	original int32
	hooks    []link // in the order of their names, which are letters
	verdict  int32
	trace    string
}

// openCases are cases for types with any verdict, which proceed with -1.
func openCases() []verdictCase {
	return []verdictCase{
		{
			"no hook ends the run", 2, []link{preLink("a", -1), preLink("b", -1), postLink("c", -1), postLink("d", -1)}, 2,
			"a b * c(2) d(2)",
		},
		{"a pre hook ends the run", 2, []link{preLink("a", -1), preLink("b", 1), preLink("c", -1)}, 1, "a b"},
		{"and post hooks do not run", 2, []link{preLink("a", 1), postLink("b", 0)}, 1, "a"},
		{
			"but observers do, and see its verdict", 2,
			[]link{preLink("a", 1), postLink("b", 0), observerLink("c")}, 1, "a c(1)",
		},
		{"and post hooks that ask for it", 2, []link{
			preLink("a", 1), {name: "b", kind: datapath.Post, returns: 4, after: true}, observerLink("c"),
		}, 4, "a b(1) c(4)"},
		{"of them only those", 2, []link{
			preLink("a", 1), {name: "b", kind: datapath.Post, returns: -1, after: true}, postLink("c", 4),
			{name: "d", kind: datapath.Post, returns: -1, after: true},
		}, 1, "a b(1) d(1)"},
		{"all of them otherwise", 2, []link{
			preLink("a", -1), {name: "b", kind: datapath.Post, returns: -1, after: true}, postLink("c", -1),
			{name: "d", kind: datapath.Post, returns: 3, after: true},
		}, 3, "a * b(2) c(2) d(2)"},
		{"a post hook overrides and later ones do not run", 2, []link{postLink("b", 4), postLink("c", 3)}, 4, "* b(2)"},
		{
			"observers see its verdict", 2, []link{postLink("b", 4), postLink("c", 3), observerLink("d"), observerLink("e")}, 4,
			"* b(2) d(4) e(4)",
		},
		{"observers change nothing", 2, []link{observerLink("d")}, 2, "* d(2)"},
		{"a mask of one", 2, []link{{name: "a", kind: datapath.Pre, returns: 2, proceed: []int32{2}}, {
			name: "b", kind: datapath.Pre, returns: -1, proceed: []int32{2},
		}}, -1, "a b"},
		{"a mask of several", 2, []link{
			{name: "a", kind: datapath.Pre, returns: 3, proceed: []int32{-1, 2, 3}},
			{name: "b", kind: datapath.Pre, returns: -1, proceed: []int32{3, -1}},
			{name: "c", kind: datapath.Post, returns: 0, proceed: []int32{0, 1}},
			{name: "d", kind: datapath.Post, returns: 2, proceed: []int32{0, 1}}, postLink("e", 1),
		}, 2, "a b * c(2) d(2)"},
		{"the original's own -1", -1, []link{preLink("a", -1), postLink("c", -1), observerLink("d")}, -1, "a * c(-1) d(-1)"},
		{"an unknown verdict", 77, []link{postLink("a", -1), observerLink("b")}, 77, "* a(77) b(77)"},
	}
}

// rangedCases are cases for types that return 0 or 1. They proceed with 1 and, in linked hooks, with -1.
func rangedCases() []verdictCase {
	return []verdictCase{
		{
			"no hook ends the run", 1, []link{preLink("a", 1), preLink("b", -1), postLink("c", 1), postLink("d", -1)}, 1,
			"a b * c(1) d(1)",
		},
		{"a denial stands", 0, []link{preLink("a", 1), postLink("c", 1), postLink("d", -1)}, 0, "a * c(0) d(0)"},
		{"a pre hook denies", 1, []link{preLink("a", 0), postLink("b", 1), observerLink("c")}, 0, "a c(0)"},
		{"a pre hook allows and ends the run", 0, []link{
			{name: "a", kind: datapath.Pre, returns: 1, proceed: []int32{-1}}, postLink("b", 1), observerLink("c"),
		}, 1, "a c(1)"},
		{"a post hook denies", 1, []link{postLink("b", 0), postLink("c", 1), observerLink("d")}, 0, "* b(1) d(0)"},
		{
			"a post hook overrides a denial", 0,
			[]link{{name: "b", kind: datapath.Post, returns: 1, proceed: []int32{-1}}, observerLink("d")}, 1, "* b(0) d(1)",
		},
		{"a verdict out of range denies", 1, []link{preLink("a", 77), observerLink("d")}, 0, "a d(0)"},
		{"in the middle too", 1, []link{postLink("a", -77), observerLink("d")}, 0, "* a(1) d(0)"},
		{"observers may return any value", 1, []link{observerLink("d")}, 1, "* d(1)"},
		{"only pre hooks", 1, []link{preLink("a", 1), preLink("b", 99)}, 0, "a b"},
		{"after the end", 1, []link{preLink("a", 0), {name: "b", kind: datapath.Post, returns: -1, after: true}, {
			name: "c", kind: datapath.Post, returns: 1, proceed: []int32{-1},
		}, {name: "d", kind: datapath.Post, returns: 1, proceed: []int32{-1}, after: true}}, 1, "a b(0) d(0)"},
	}
}

func TestVerdicts(t *testing.T) {
	testenv.BPF(t)
	for _, k := range runnable() {
		cases := openCases()
		if len(k.proceed) > 1 {
			cases = rangedCases()
		}
		for _, tc := range cases {
			t.Run(k.name+"/"+tc.name, func(t *testing.T) {
				for _, composition := range []datapath.Composition{datapath.Pasted, datapath.Called} {
					for _, o := range []datapath.Options{
						{}, {CallOriginal: true}, {Counters: true}, {Counters: true, CallOriginal: true},
					} {
						for _, greedy := range []bool{false, true} {
							name := fmt.Sprintf("%v counted %v original called %v greedy %v",
								composition, o.Counters, o.CallOriginal, greedy)
							runSome(t, 13, name, func(t *testing.T) { tc.run(t, k, composition, o, greedy) })
						}
					}
				}
			})
		}
	}
}

// spend returns code that uses stack and all registers that survive calls, so that main has to save its own.
func spend() asm.Instructions {
	insns := asm.Instructions{asm.StoreImm(asm.RFP, -8, 99, asm.Word), asm.StoreImm(asm.RFP, -64, 99, asm.Word)}
	for r := asm.R6; r <= asm.R9; r++ {
		insns = append(insns, asm.Mov.Imm(r, 99))
	}
	return insns
}

func (tc *verdictCase) run(t *testing.T, k kind, composition datapath.Composition, o datapath.Options, greedy bool) {
	trace := datapathtest.NewTrace(t)
	c := chain{kind: k, original: tc.original, links: tc.hooks}
	entry, hooks := c.entry(trace), c.hooks(trace, composition)
	if greedy {
		programs := []*ebpf.ProgramSpec{entry.Programs["entry"]}
		for _, h := range hooks {
			programs = append(programs, h.Collection.Programs["entry"])
		}
		for _, p := range programs {
			p.Instructions = append(spend(), p.Instructions...)
		}
	}
	plan := mustPlan(t, entry, hooks, o)
	collection := datapathtest.Load(t, plan.Build())
	assert.Equal(t, tc.verdict, k.run(t, collection.Programs["entry"]))
	assert.Equal(t, tc.trace, tc.read(trace.Take(t)))
	if o.Counters {
		tc.checkCounters(t, plan, collection, k.proceed)
	}
}

// read formats a trace.
func (tc *verdictCase) read(ids []int32) string {
	var steps []string
	for i := 0; i < len(ids); i++ {
		if ids[i] == originalID {
			steps = append(steps, "*")
			continue
		}
		l := tc.hooks[ids[i]]
		step := l.name
		if l.kind != datapath.Pre {
			i++
			step = fmt.Sprintf("%s(%d)", l.name, ids[i])
		}
		steps = append(steps, step)
	}
	return strings.Join(steps, " ")
}

// checkCounters derives the expected counters from the trace: each hook that ran and did not return a Proceed value has
// ended something.
func (tc *verdictCase) checkCounters(t *testing.T, plan *datapath.Plan, collection *ebpf.Collection, proceed []int32) {
	counters, err := plan.ReadCounters(collection.Maps[datapath.CountersMap])
	require.NoError(t, err)
	var want []datapath.HookCounters
	for _, s := range tc.hooks {
		c := datapath.HookCounters{Entrypoint: "entry", Owner: "test", Hook: s.name, Verdicts: map[int32]uint64{}}
		goesOn := proceed
		if len(s.proceed) > 0 {
			goesOn = s.proceed
		}
		if strings.Contains(tc.trace, s.name) {
			c.Runs = 1
			if s.kind != datapath.Observer && !slices.Contains(goesOn, s.returns) {
				c.Terminations = 1
			}
			if s.returns < -1 || s.returns > 9 {
				c.Others = 1
			} else {
				c.Verdicts[s.returns] = 1
			}
		}
		want = append(want, c)
	}
	assert.Equal(t, want, counters)
}

// Each entrypoint has its own counters, and they add up. The test of the verdict rules checks single runs.
func TestCountersAddUp(t *testing.T) {
	testenv.BPF(t)
	spec := program(ebpf.XDP, 0, 2)
	spec.Programs["second"] = spec.Programs["entry"].Copy()
	var hooks []datapath.Hook
	for _, entrypoint := range []string{"entry", "second"} {
		for name, verdict := range map[string]int32{"a": -1, "b": 1} {
			h := hook(datapath.Pre, name, program(ebpf.XDP, 0, verdict))
			h.Entrypoint = entrypoint
			hooks = append(hooks, h)
		}
	}
	plan := mustPlan(t, spec, hooks, datapath.Options{Counters: true})
	collection := datapathtest.Load(t, plan.Build())
	packet := make([]byte, 64)
	for range 3 {
		datapathtest.Run(t, collection.Programs["entry"], packet)
	}
	datapathtest.Run(t, collection.Programs["second"], packet)

	counters, err := plan.ReadCounters(collection.Maps[datapath.CountersMap])
	require.NoError(t, err)
	count := func(entrypoint, hook string, runs, ends uint64, verdict int32) datapath.HookCounters {
		return datapath.HookCounters{
			Entrypoint: entrypoint, Owner: "acme", Hook: hook, Runs: runs, Terminations: ends,
			Verdicts: map[int32]uint64{verdict: runs},
		}
	}
	assert.Equal(t, []datapath.HookCounters{
		count("entry", "a", 3, 0, -1), count("entry", "b", 3, 3, 1), count("second", "a", 1, 0, -1),
		count("second", "b", 1, 1, 1),
	}, counters)
}

func TestReadCountersOfAnotherMap(t *testing.T) {
	testenv.BPF(t)
	hooks := []datapath.Hook{hook(datapath.Pre, "a", program(ebpf.XDP, 0, -1))}
	plan := mustPlan(t, program(ebpf.XDP, 0, 2), hooks, datapath.Options{Counters: true})
	_, err := plan.ReadCounters(nil)
	require.ErrorContains(t, err, "Options.Counters")

	own := *plan.Build().Maps[datapath.CountersMap]
	for what, change := range map[string]func(m *ebpf.MapSpec){
		"fewer hooks":      func(m *ebpf.MapSpec) { m.ValueSize /= 2 },
		"more hooks":       func(m *ebpf.MapSpec) { m.ValueSize *= 2 },
		"more entrypoints": func(m *ebpf.MapSpec) { m.MaxEntries++ },
		"another type":     func(m *ebpf.MapSpec) { m.Type = ebpf.Array },
	} {
		spec := own
		change(&spec)
		other, err := ebpf.NewMap(&spec)
		require.NoError(t, err)
		defer other.Close()
		_, err = plan.ReadCounters(other)
		require.ErrorContains(t, err, "take the map of the collection that this plan built", what)
	}

	taken := program(ebpf.XDP, 0, 2)
	taken.Maps = map[string]*ebpf.MapSpec{datapath.CountersMap: {
		Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1,
	}}
	_, err = datapath.NewPlan(taken, hooks, datapath.Options{Counters: true})
	require.ErrorContains(t, err, "rename it")
}

// On a path that cannot run, the verifier may derive a wrong range for a number, and for all numbers that are equal or
// differ by a constant, such as the verdict. The verdict of a dispatcher is in range in spite of this.
func TestVerdictInRangeWhateverHooksCompare(t *testing.T) {
	testenv.BPF(t)
	for _, k := range runnable() {
		comparing := k.spec(asm.Instructions{
			asm.Mov.Reg(asm.R9, asm.R2), asm.Sub.Imm32(asm.R9, 67810119), asm.JSGT.Reg32(asm.R9, asm.R9, "never"),
			asm.Mov.Imm(asm.R0, k.proceed[0]), asm.Return(),
			asm.Mov.Imm(asm.R0, k.proceed[0]).WithSymbol("never"), asm.Return(),
		})
		for _, kind := range []datapath.Kind{datapath.Post, datapath.Observer} {
			for _, counters := range []bool{false, true} {
				hooks := []datapath.Hook{
					hook(datapath.Pre, "pre", k.spec(returning(k.proceed[0]))), hook(kind, "comparing", comparing),
				}
				plan := mustPlan(t, k.spec(returning(k.pass)), hooks,
					datapath.Options{Features: hostFeatures(t), Counters: counters, CallOriginal: true})
				assert.Equal(t, k.pass, k.run(t, datapathtest.Load(t, plan.Build()).Programs["entry"]), k.name)
			}
		}
	}
}

// Programs may read stack before writing it (since Linux 6.3, with CAP_PERFMON). In a dispatcher this stack could
// contain pointers of other code, with which the program must not compute.
func TestUnwrittenStack(t *testing.T) {
	testenv.BPF(t)
	testenv.Since(t, 6, 3, "a read of unwritten stack")
	for _, k := range runnable() {
		if k.program == ebpf.SkLookup {
			continue // does not accept arbitrary bytes as a context, and has no other code that uses stack
		}
		t.Run(k.name, func(t *testing.T) {
			var leaving asm.Instructions
			for place := int16(-8); place >= -64; place -= 8 {
				leaving = append(leaving, asm.StoreMem(asm.RFP, place, asm.R1, asm.DWord))
			}
			reading := func(verdict int32) *ebpf.CollectionSpec {
				return k.spec(asm.Instructions{
					asm.LoadMem(asm.R0, asm.RFP, -32, asm.DWord), asm.And.Imm(asm.R0, 0), asm.Add.Imm(asm.R0, verdict),
					asm.And.Imm(asm.R0, 3), asm.Return(),
				})
			}
			leaver := k.spec(append(leaving, returning(k.proceed[0])...))
			original := reading(k.pass)
			assert.Equal(t, k.pass, onPacket(t, datapathtest.Load(t, original).Programs["entry"]), "alone")

			pre := hook(datapath.Pre, "leaver", leaver)
			for name, hooks := range map[string][]datapath.Hook{
				"the original, in place": {pre},
				"the original":           {pre, hook(datapath.Observer, "observer", leaver)},
				"a hook":                 {pre, hook(datapath.Observer, "reader", reading(k.pass))},
			} {
				plan := mustPlan(t, original, hooks, datapath.Options{Features: hostFeatures(t)})
				assert.Equal(t, k.pass, onPacket(t, datapathtest.Load(t, plan.Build()).Programs["entry"]), name)
			}
			reader := hook(datapath.Pre, "reader", reading(k.pass))
			reader.Composition = datapath.Pasted
			_, err := datapath.NewPlan(original, []datapath.Hook{reader}, datapath.Options{})
			requireHookErrors(t, err)
		})
	}
}

func TestReadCountersOfOtherHooks(t *testing.T) {
	testenv.BPF(t)
	plan, loaded := planAndLoad(t, tcKind().spec(returning(0)), tcKind().countingHooks(1, datapath.Auto),
		datapath.Options{Counters: true})
	m := loaded.Maps[datapath.CountersMap]
	_, err := datapath.ReadCounters(nil, plan.Hooks())
	assert.ErrorContains(t, err, "not a per-CPU array")
	_, err = datapath.ReadCounters(m, append(plan.Hooks(), datapath.HookInfo{Owner: "one", Name: "more"}))
	assert.ErrorContains(t, err, `too small for hook "one/more"`)
	_, err = datapath.ReadCounters(m, []datapath.HookInfo{{Element: 1}})
	assert.ErrorIs(t, err, ebpf.ErrKeyNotExist)
}
