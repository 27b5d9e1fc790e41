package datapath_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func loadWithoutPerfmon(t *testing.T, spec *ebpf.CollectionSpec) (collection *ebpf.Collection, err error) {
	t.Helper()
	testenv.WithoutPerfmon(t, func() { collection, err = ebpf.NewCollection(spec) })
	if err == nil {
		t.Cleanup(collection.Close)
	}
	return collection, err
}

// plainCode returns programs that load alone without CAP_PERFMON and return -1 for a packet. They differ in their
// effects on the verifier's state.
func plainCode() []asm.Instructions {
	length := asm.LoadMem(asm.R2, asm.R1, 0, asm.Word)
	return []asm.Instructions{
		returning(-1),
		{
			length, asm.Mov.Imm(asm.R0, -1), asm.JNE.Imm(asm.R2, 0, "end"), asm.Mov.Imm(asm.R0, 2),
			asm.Return().WithSymbol("end"),
		},
		{
			length, asm.Mov.Imm(asm.R0, -1), asm.JNE.Imm(asm.R2, 0, "end"), asm.LoadMem(asm.R0, asm.R1, 8, asm.Word),
			asm.Return().WithSymbol("end"),
		},
		slices.Concat(spend(), returning(-1)),
		slices.Concat(asm.Instructions{
			asm.StoreMem(asm.RFP, -8, asm.R1, asm.DWord), asm.StoreMem(asm.RFP, -16, asm.R1, asm.DWord),
		}, returning(-1)),
		slices.Concat(asm.Instructions{asm.StoreImm(asm.RFP, -4, 1, asm.Word), asm.StoreImm(asm.RFP, -9, 1, asm.Byte)},
			returning(-1)),
		slices.Concat(asm.Instructions{
			asm.Mov.Imm(asm.R2, 0), asm.Mov.Reg(asm.R3, asm.RFP), asm.Add.Imm(asm.R3, -16),
			asm.Mov.Imm(asm.R4, 12), asm.FnSkbLoadBytes.Call(),
		}, returning(-1)),
	}
}

// If the original and the hooks load without CAP_PERFMON, their dispatcher does.
func TestWithoutPerfmon(t *testing.T) {
	testenv.BPF(t)
	k, codes := tcKind(), plainCode()
	for _, code := range codes {
		_, err := loadWithoutPerfmon(t, k.spec(code))
		require.NoError(t, err, "alone:\n%v", code)
	}
	features := hostFeatures(t)
	for seed := range testenv.Scale(t, 150) {
		rng := rand.New(rand.NewPCG(uint64(seed), 5))
		some := func() *ebpf.CollectionSpec { return k.spec(codes[rng.IntN(len(codes))]) }
		var hooks []datapath.Hook
		for i := range 1 + rng.IntN(4) {
			h := hook([]datapath.Kind{datapath.Pre, datapath.Pre, datapath.Post, datapath.Observer}[rng.IntN(4)],
				fmt.Sprint(i), some())
			h.Composition = []datapath.Composition{datapath.Pasted, datapath.Pasted, datapath.Called}[rng.IntN(3)]
			h.AfterTermination = h.Kind == datapath.Post && rng.IntN(2) == 0
			hooks = append(hooks, h)
		}
		o := datapath.Options{Features: features, Counters: rng.IntN(2) == 0, CallOriginal: rng.IntN(4) == 0}
		if rng.IntN(2) == 0 {
			o.Shared = "entry"
		}
		plan := mustPlan(t, some(), hooks, o)
		loaded, err := loadWithoutPerfmon(t, plan.Build())
		require.NoError(t, err, "seed %d:\n%v", seed, plan)
		require.EqualValues(t, -1, k.run(t, loaded.Programs["entry"]))
		if !o.Counters {
			continue
		}
		counters, err := plan.ReadCounters(loaded.Maps[datapath.CountersMap])
		require.NoError(t, err)
		for _, c := range counters {
			require.Equal(t, map[int32]uint64{-1: 1}, c.Verdicts, "seed %d, hook %s", seed, c.Hook)
		}
	}
}

// The types differ in the limits of their verdicts, and in the additions of their counters.
func TestTypesWithoutPerfmon(t *testing.T) {
	testenv.BPF(t)
	for _, k := range runnable() {
		var hooks []datapath.Hook
		for _, kind := range []datapath.Kind{datapath.Pre, datapath.Post, datapath.Observer} {
			for _, c := range []datapath.Composition{datapath.Pasted, datapath.Called} {
				h := hook(kind, kind.String()+c.String(), k.spec(asm.Instructions{asm.FnGetPrandomU32.Call(), asm.Return()}))
				h.Composition = c
				hooks = append(hooks, h)
			}
		}
		plan := mustPlan(t, k.spec(returning(k.pass)), hooks, datapath.Options{Counters: true})
		_, err := loadWithoutPerfmon(t, plan.Build())
		assert.NoError(t, err, k.name)
	}
}

// Exit handlers store the address of the context, which the verifier refuses without CAP_PERFMON.
func TestBlameSparesHooksForGeneratedCode(t *testing.T) {
	testenv.BPF(t)
	k := tcKind()
	hooks := []datapath.Hook{
		hook(datapath.Pre, "a", k.spec(returning(-1))), hook(datapath.Post, "b", k.spec(returning(-1))),
	}
	plan := mustPlan(t, k.spec(returning(0)), hooks, datapath.Options{ExitHandlers: "entry"})
	datapathtest.Load(t, plan.Build())
	for program := range plan.Build().Programs {
		_, err := loadWithoutPerfmon(t, only(plan.Build(), program))
		require.ErrorAs(t, err, new(*ebpf.VerifierError), program)
		assert.Nil(t, plan.Blame(err), program)
	}
}

// The verifier finds a leak at the end of the program, which is generated code.
func TestBlameForALeakedReference(t *testing.T) {
	testenv.BPF(t)
	k := tcKind()
	leaking := slices.Concat(asm.Instructions{
		asm.Mov.Imm(asm.R4, 0), asm.StoreMem(asm.RFP, -8, asm.R4, asm.DWord), asm.StoreMem(asm.RFP, -16, asm.R4, asm.DWord),
		asm.Mov.Reg(asm.R2, asm.RFP), asm.Add.Imm(asm.R2, -16), asm.Mov.Imm(asm.R3, 12),
		asm.Mov.Imm(asm.R5, 0), asm.FnSkLookupTcp.Call(),
	}, returning(-1))
	hooks := []datapath.Hook{
		hook(datapath.Pre, "leaking", k.spec(leaking)), hook(datapath.Post, "sound", k.spec(returning(-1))),
	}
	blamed := blame(t, k.spec(returning(0)), hooks, datapath.Options{})
	require.NotNil(t, blamed)
	assert.Equal(t, "leaking", blamed.Hook)
}
