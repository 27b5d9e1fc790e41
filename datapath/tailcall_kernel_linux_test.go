package datapath_test

import (
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/assert"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// tailCallTo returns instructions that tail-call the program at an index of "progs", with the context in r6.
func tailCallTo(index int32) asm.Instructions {
	return asm.Instructions{
		asm.Mov.Reg(asm.R1, asm.R6), asm.LoadMapPtr(asm.R2, 0).WithReference("progs"),
		asm.Mov.Imm(asm.R3, index), asm.FnTailCall.Call(),
	}
}

// tailCalling returns a collection in which "entry" makes a tail call in the given way. The program at index 0 returns
// last, the program at index 1 tail-calls the first, and the program at index 2 calls itself up to the kernel's limit.
func tailCalling(k kind, way string, falls, last int32) *ebpf.CollectionSpec {
	spec := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{}, Maps: map[string]*ebpf.MapSpec{"progs": {
		Name: "progs", Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 4,
		Contents: []ebpf.MapKV{
			{Key: uint32(0), Value: "last"}, {Key: uint32(1), Value: "between"}, {Key: uint32(2), Value: "again"},
		},
	}}}
	add := func(name string, parts ...asm.Instructions) {
		spec.Programs[name] = &ebpf.ProgramSpec{
			Name: name, Type: k.program, AttachType: k.attach, License: "MIT", Instructions: slices.Concat(parts...),
		}
	}
	keep := asm.Instructions{asm.Mov.Reg(asm.R6, asm.R1)}
	returns := func(verdict int32) asm.Instructions {
		return asm.Instructions{asm.Mov.Imm(asm.R0, verdict), asm.Return()}
	}
	add("last", returns(last))
	add("between", keep, tailCallTo(0), returns(falls))
	add("again", keep, tailCallTo(2), returns(falls))
	switch way {
	case "once":
		add("entry", keep, tailCallTo(0), returns(falls))
	case "twice":
		add("entry", keep, tailCallTo(1), returns(falls))
	case "to nothing":
		add("entry", keep, tailCallTo(3), returns(falls))
	case "without end":
		add("entry", keep, tailCallTo(2), returns(falls))
	case "from a function":
		below := slices.Concat(keep, tailCallTo(0), returns(falls))
		below[0] = below[0].WithSymbol("below")
		add("entry", asm.Instructions{asm.Call.Label("below"), asm.Return()}, below)
	}
	return spec
}

// A tail call in a function returns to the caller of the function, with the verdict of the last program.
func TestTailCallsComeBack(t *testing.T) {
	testenv.BPF(t)
	for _, k := range runnable() {
		for way, comesBack := range map[string]bool{
			"once": true, "twice": true, "from a function": true, "to nothing": false, "without end": false,
		} {
			runSome(t, 5, k.name+"/original "+way, func(t *testing.T) {
				trace := datapathtest.NewTrace(t)
				plan := mustPlan(t, tailCalling(k, way, k.pass, k.stop), []datapath.Hook{
					hook(datapath.Pre, "tail", tailCalling(k, way, k.proceed[0], k.proceed[0])),
					hook(datapath.Post, "post", k.spec(postLink("", k.proceed[0]).code(trace, 'p'))),
					hook(datapath.Observer, "watch", k.spec(observerLink("").code(trace, 'w'))),
				}, datapath.Options{Counters: true})
				want := k.pass
				if comesBack {
					want = k.stop
				}
				assert.Equal(t, want, k.run(t, datapathtest.Load(t, plan.Build()).Programs["entry"]))
				assert.Equal(t, []int32{'p', want, 'w', want}, trace.Take(t))
			})
			runSome(t, 5, k.name+"/pre hook "+way, func(t *testing.T) {
				plan := mustPlan(t, program(k.program, k.attach, k.pass), []datapath.Hook{
					hook(datapath.Pre, "tail", tailCalling(k, way, k.proceed[0], k.stop)),
				}, datapath.Options{})
				want := k.pass
				if comesBack {
					want = k.stop
				}
				assert.Equal(t, want, k.run(t, datapathtest.Load(t, plan.Build()).Programs["entry"]))
			})
		}
	}
}

// If an entrypoint has only pre hooks, an original with tail calls is the end of main, and the called program
// ends the run.
func TestTailCallsOfAnOriginalInPlace(t *testing.T) {
	testenv.BPF(t)
	for _, k := range runnable() {
		plan := mustPlan(t, tailCalling(k, "twice", 1, 0), []datapath.Hook{
			hook(datapath.Pre, "a", program(k.program, k.attach, k.proceed[0], using(480))),
		}, datapath.Options{})
		assert.Contains(t, plan.String(), "in place")
		assert.Equal(t, int32(0), k.run(t, datapathtest.Load(t, plan.Build()).Programs["entry"]), k.name)
	}
}
