package datapath_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// Blame names the hook with the fault, wherever the fault is, or the original.
func TestBlame(t *testing.T) {
	testenv.BPF(t)
	k := runnable()[2]
	read := []asm.Instruction{asm.Mov.Imm(asm.R1, 20), asm.LoadMem(asm.R0, asm.R1, 0, asm.Byte)} // r1 is not a pointer
	bad := map[string]asm.Instructions{
		"at the start": append(read, asm.Mov.Imm(asm.R0, -1), asm.Return()),
		"in a function": {
			asm.Call.Label("below"), asm.Mov.Imm(asm.R0, -1), asm.Return(), read[0].WithSymbol("below"), read[1], asm.Return(),
		},
		"without an end": {asm.Mov.Imm(asm.R1, 0).WithSymbol("again"), asm.Ja.Label("again"), asm.Return()},
	}
	for fault, code := range bad {
		for _, composition := range []datapath.Composition{datapath.Pasted, datapath.Called} {
			for at := range 6 {
				t.Run(fmt.Sprintf("%s/%s/%d", fault, composition, at), func(t *testing.T) {
					var hooks []datapath.Hook
					for i := range 6 {
						h := hook([]datapath.Kind{datapath.Pre, datapath.Post, datapath.Observer}[i/2],
							fmt.Sprint(i), k.spec(returning(-1)))
						h.Composition = composition
						if i == at {
							h.Collection = k.spec(code)
						}
						hooks = append(hooks, h)
					}
					blamed := blame(t, k.spec(returning(0)), hooks, datapath.Options{Counters: at%2 == 0})
					require.NotNil(t, blamed)
					assert.Equal(t, "acme/"+fmt.Sprint(at), blamed.Owner+"/"+blamed.Hook, "%v", blamed)
				})
			}
		}
		for _, called := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/original called %v", fault, called), func(t *testing.T) {
				blamed := blame(t, k.spec(code),
					[]datapath.Hook{hook(datapath.Pre, "a", k.spec(returning(-1))), hook(datapath.Post, "b", k.spec(returning(-1)))},
					datapath.Options{CallOriginal: called})
				require.NotNil(t, blamed)
				assert.Equal(t, datapath.HookError{Entrypoint: "entry", Reason: blamed.Reason, Fix: blamed.Fix}, *blamed)
			})
		}
	}
}

// blame loads a dispatcher, which must fail, and returns the hook at fault.
func blame(t *testing.T, spec *ebpf.CollectionSpec, hooks []datapath.Hook, o datapath.Options) *datapath.HookError {
	t.Helper()
	plan := mustPlan(t, spec, hooks, o)
	_, err := ebpf.NewCollection(plan.Build())
	require.Error(t, err)
	return plan.Blame(err)
}

// With several entrypoints, the error has to name the program. Errors of other kinds do not blame a hook.
func TestBlameInOneOfSeveralPrograms(t *testing.T) {
	testenv.BPF(t)
	k := runnable()[2]
	spec := k.spec(returning(0))
	spec.Programs["other"] = spec.Programs["entry"].Copy()
	fine, bad := hook(datapath.Pre, "fine", k.spec(returning(-1))),
		hook(datapath.Pre, "bad", k.spec(asm.Instructions{asm.Return()}))
	bad.Entrypoint = "other"
	plan := mustPlan(t, spec, []datapath.Hook{fine, bad}, datapath.Options{})
	_, err := ebpf.NewCollection(plan.Build())
	blamed := plan.Blame(err)
	require.NotNil(t, blamed)
	assert.Equal(t, "other bad", blamed.Entrypoint+" "+blamed.Hook)
	assert.ErrorContains(t, blamed, "is refused by the verifier (R0 !read_ok)")
	assert.Nil(t, plan.Blame(errors.New("out of memory")))
	assert.Nil(t, plan.Blame(nil))
}

// The instruction numbers in the log of a program without hooks do not refer to the only entrypoint.
func TestBlameOutsideOfEntrypoints(t *testing.T) {
	testenv.BPF(t)
	k, bad := runnable()[2], asm.Instructions{asm.Mov.Imm(asm.R1, 0), asm.Return()}
	fine, spec := hook(datapath.Pre, "fine", k.spec(returning(-1))), k.spec(returning(0))
	spec.Programs["other"] = k.spec(bad).Programs["entry"]
	assert.Nil(t, blame(t, spec, []datapath.Hook{fine}, datapath.Options{}))

	calling := hook(datapath.Pre, "tail", tailCalling(k, "once", -1, 0))
	called := calling.Collection.Maps["progs"].Contents[0].Value.(string)
	calling.Collection.Programs[called].Instructions = bad
	for _, o := range []datapath.Options{{}, {ExitHandlers: "entry"}} {
		blamed := blame(t, k.spec(returning(0)), []datapath.Hook{fine, calling}, o)
		require.NotNil(t, blamed, "%+v", o)
		assert.Equal(t, "entry acme/tail", blamed.Entrypoint+" "+blamed.Owner+"/"+blamed.Hook)
		assert.Contains(t, blamed.Reason, "R0 !read_ok")
	}
}
