package datapath_test

import (
	"encoding/binary"
	"errors"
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
	"github.com/cnikit/cnikit/datapath/internal/random"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// TestRandomPrograms compares dispatchers of random programs with the same programs, which are loaded separately and
// run one after the other by the rules. Verdicts, packets and maps must be equal after every run, in every composition.
// The builder must refuse all programs that the verifier would refuse.
func TestRandomPrograms(t *testing.T) {
	testenv.BPF(t)
	for _, k := range runnable() {
		if k.program == ebpf.SchedACT { // the same as SchedCLS, which the generator supports
			continue
		}
		t.Run(k.name, func(t *testing.T) {
			refused, seeds := 0, rounds(t, 2, 25)
			for seed := range seeds {
				t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
					if !compareRandom(t, k, rand.New(rand.NewPCG(uint64(seed), 4))) {
						refused++
					}
				})
			}
			assert.LessOrEqual(t, refused, seeds/5, "the builder refuses too much")
		})
	}
}

// compareRandom returns false if the builder refuses the programs.
func compareRandom(t *testing.T, k kind, rng *rand.Rand) bool {
	parts := randomParts(t, rng, k)
	plan := planParts(t, rng, parts)
	if plan == nil {
		return false
	}
	together := datapathtest.Load(t, plan.Build())
	packet := somePacket()
	for range 4 {
		packet[len(packet)-1-rng.IntN(20)] = byte(rng.Uint32())
		want := runApart(t, k, parts, packet)
		got := k.runs(t, together.Programs["entry"], packet)
		if !assert.Equal(t, want, got) {
			break
		}
		compareMaps(t, plan, parts, together)
	}
	if t.Failed() {
		t.Log(plan)
	}
	return true
}

// compareMaps checks that the maps of the parts are equal to the maps of the dispatcher.
func compareMaps(t *testing.T, plan *datapath.Plan, parts []randomPart, together *ebpf.Collection) {
	t.Helper()
	for i, p := range parts {
		names := plan.Maps("entry", "owner", p.name)
		for name, m := range p.alone.Maps {
			if name == random.AloneVerdict || name == ".rodata" || m.Type() == ebpf.ProgramArray {
				continue
			}
			inDispatcher, ok := names[name]
			if i == 0 {
				inDispatcher, ok = name, true
			}
			want := entries(t, m)
			if !ok { // the program does not use the map
				for _, value := range want {
					require.Equal(t, make([]byte, len(value)), value, "map %s of %s, which the dispatcher lacks", name, p.name)
				}
				continue
			}
			assert.Equal(t, want, entries(t, together.Maps[inDispatcher]), "map %s of %s", name, p.name)
		}
	}
}

// randomPart is a hook or, as the first part, the original.
type randomPart struct {
	name  string
	kind  datapath.Kind
	after bool
	spec  *ebpf.CollectionSpec
	alone *ebpf.Collection
}

func randomParts(t *testing.T, rng *rand.Rand, k kind) []randomPart {
	o := random.Options{
		Type: k.program, AttachType: k.attach, Statements: 1 + rng.IntN(16),
		TailCalls: rng.IntN(3) == 0, Writes: rng.IntN(2) == 0,
		Verdicts: append([]int32{k.pass, k.stop, k.other, k.proceed[0]}, k.proceed[0], k.proceed[0], k.proceed[0]),
	}
	kinds := []datapath.Kind{0}
	for range 1 + rng.IntN(5) {
		kinds = append(kinds, datapath.Kind(1+rng.IntN(3)))
	}
	var parts []randomPart
	for i, kind := range kinds {
		p := randomPart{name: fmt.Sprintf("hook-%d", i), kind: kind, after: kind == datapath.Post && rng.IntN(2) == 0}
		o.Post = kind == datapath.Post || kind == datapath.Observer
		p.spec = random.Collection(rng, o)
		alone := p.spec
		if o.Post {
			alone = random.Alone(alone, random.Program)
		}
		p.alone = datapathtest.Load(t, alone)
		parts = append(parts, p)
	}
	return parts
}

// planParts makes the dispatcher, or returns nil. The builder must return a HookError for code that cannot be pasted
// and for too much stack.
func planParts(t *testing.T, rng *rand.Rand, parts []randomPart) *datapath.Plan {
	entry := parts[0].spec.Copy()
	entry.Programs["entry"] = entry.Programs[random.Program]
	delete(entry.Programs, random.Program)
	var hooks []datapath.Hook
	for i, p := range parts[1:] {
		hooks = append(hooks, datapath.Hook{
			Owner: "owner", Name: p.name, Entrypoint: "entry", Kind: p.kind, Priority: i, AfterTermination: p.after,
			Collection: p.spec, Program: random.Program, Composition: datapath.Composition(rng.IntN(3)),
		})
	}
	o := datapath.Options{Counters: rng.IntN(3) == 0, CallOriginal: rng.IntN(4) == 0, Features: hostFeatures(t)}
	for range 2 {
		plan, err := datapath.NewPlan(entry, hooks, o)
		if err == nil {
			return plan
		}
		requireHookErrors(t, err)
		for i := range hooks {
			hooks[i].Composition = datapath.Auto
		}
	}
	return nil
}

// requireHookErrors checks that the error names a hook or an entrypoint, with a reason and a fix.
func requireHookErrors(t *testing.T, err error) {
	t.Helper()
	var refused *datapath.HookError
	if !errors.As(err, &refused) {
		t.Fatalf("want a HookError, have %v", err)
	}
	require.NotEmpty(t, refused.Entrypoint)
	require.NotEmpty(t, refused.Reason)
	require.NotEmpty(t, refused.Fix)
}

// runApart runs the programs separately, as the dispatcher would.
func runApart(t *testing.T, k kind, parts []randomPart, packet []byte) datapathtest.Result {
	run := func(p randomPart, verdict int32) int32 {
		if m := p.alone.Maps[random.AloneVerdict]; m != nil {
			require.NoError(t, m.Put(uint32(0), verdict))
		}
		result := k.runs(t, p.alone.Programs[random.Program], packet)
		if k.program == ebpf.XDP || k.program == ebpf.SchedCLS {
			packet = result.Packet
		}
		return result.Verdict
	}
	var rules []rule
	for _, p := range parts[1:] {
		rules = append(rules, rule{p.kind, nil, p.after, func(verdict int32) int32 { return run(p, verdict) }})
	}
	verdict := k.outcome(func() int32 { return run(parts[0], 0) }, rules)
	result := datapathtest.Result{Verdict: verdict, Packet: packet}
	switch k.program {
	case ebpf.CGroupSKB: // the kernel returns packets without the Ethernet header
		result.Packet = append(make([]byte, 14), packet[14:]...)
	case ebpf.SkLookup:
		result.Packet = nil
	}
	return result
}

// runs runs a program of the kind on a packet, or on a context where the kind has no packets.
func (k kind) runs(t *testing.T, p *ebpf.Program, packet []byte) datapathtest.Result {
	if k.program == ebpf.SkLookup {
		return datapathtest.RunContext(t, p, datapathtest.LookupContext{Family: 2, Protocol: uint32(packet[len(packet)-1])})
	}
	return datapathtest.Run(t, p, packet)
}

// entries reads an array or a hash.
func entries(t *testing.T, m *ebpf.Map) map[string][]byte {
	t.Helper()
	require.NotNil(t, m, "the dispatcher lacks a map")
	all := map[string][]byte{}
	var key, value []byte
	for it := m.Iterate(); it.Next(&key, &value); {
		all[string(key)] = append([]byte(nil), value...)
	}
	return all
}

// hostFeatures returns the features of the kernel that runs the tests.
func hostFeatures(t testing.TB) datapath.Features {
	t.Helper()
	features, err := datapath.KernelFeatures(testenv.Release())
	require.NoError(t, err)
	return features
}

// FuzzDispatcher is TestRandomPrograms with choices of the fuzzer.
func FuzzDispatcher(f *testing.F) {
	kinds := runnable()
	for i := range kinds {
		f.Add(uint8(i), []byte("some choices"), uint64(i))
	}
	f.Fuzz(func(t *testing.T, which uint8, choices []byte, rest uint64) {
		testenv.BPF(t)
		k := kinds[int(which)%len(kinds)]
		if k.program != ebpf.SchedACT {
			compareRandom(t, k, rand.New(&chosen{choices, rand.NewPCG(rest, 6)}))
		}
	})
}

// chosen is a source of random numbers that begins with given numbers.
type chosen struct {
	first []byte
	rest  rand.Source
}

// Uint64 implements [rand.Source].
func (c *chosen) Uint64() uint64 {
	if len(c.first) < 8 {
		return c.rest.Uint64()
	}
	n := binary.NativeEndian.Uint64(c.first)
	c.first = c.first[8:]
	return n
}

// FuzzMutants changes random programs at random. If the verifier still accepts the programs alone, it also accepts
// their dispatcher, or the builder has refused them.
func FuzzMutants(f *testing.F) {
	testenv.BPF(f)
	for seed := range uint64(10) {
		f.Add(seed, seed)
	}
	f.Add(uint64(106), uint64(61)) // would turn a loop's counter into a pointer
	f.Fuzz(func(t *testing.T, program, changes uint64) { loadMutant(t, program, changes) })
}

// TestRandomMutants runs the fuzz target with a number of seeds that depends on the scale.
func TestRandomMutants(t *testing.T) {
	testenv.BPF(t)
	valid, mutants := 0, rounds(t, 20, 300)
	for seed := range uint64(mutants) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			if loadMutant(t, seed, seed) {
				valid++
			}
		})
	}
	assert.Greater(t, valid, mutants/20, "nearly no changed program is valid")
}

// loadMutant reports whether the program alone is still valid.
func loadMutant(t *testing.T, program, changes uint64) bool {
	t.Helper()
	k := runnable()[program%2*2]
	spec := random.Collection(rand.New(rand.NewPCG(program, 1)), random.Options{
		Type: k.program, Verdicts: []int32{k.pass, k.stop, k.other, k.proceed[0]}, Writes: true,
	})
	mutate(rand.New(rand.NewPCG(changes, 2)), spec.Programs[random.Program].Instructions)
	if loads(spec) != nil {
		return false
	}
	for _, composition := range []datapath.Composition{datapath.Pasted, datapath.Auto, datapath.Called} {
		var hooks []datapath.Hook
		for _, kind := range []datapath.Kind{datapath.Pre, datapath.Post} {
			h := hook(kind, kind.String(), spec)
			h.Entrypoint, h.Program, h.Composition = random.Program, random.Program, composition
			hooks = append(hooks, h)
		}
		plan, err := datapath.NewPlan(spec, hooks,
			datapath.Options{CallOriginal: composition == datapath.Called, Features: hostFeatures(t)})
		if err != nil {
			requireHookErrors(t, err)
			continue
		}
		if err := loads(plan.Build()); err != nil {
			require.ErrorContains(t, err, "combined stack size of", "%s", plan) // only the verifier can follow a changed pointer
		}
	}
	return true
}

// loads loads a collection and closes it.
func loads(spec *ebpf.CollectionSpec) error {
	collection, err := ebpf.NewCollection(spec)
	if err == nil {
		collection.Close()
	}
	return err
}

// mutate changes a few instructions: a register, a distance, a constant, an operation, or the order of two.
func mutate(rng *rand.Rand, code asm.Instructions) {
	for range 1 + rng.IntN(3) {
		i := rng.IntN(len(code))
		if inLoop(code, i) {
			continue // the verifier needs longer to reject an endless loop than the fuzzer waits
		}

		ins, other := &code[i], &code[rng.IntN(len(code))]
		free := ins.Reference() == "" && !ins.IsBuiltinCall()
		switch rng.IntN(6) {
		case 0:
			ins.Dst = asm.Register(rng.IntN(11))
		case 1:
			if ins.OpCode.Source() == asm.RegSource {
				ins.Src = asm.Register(rng.IntN(11))
			}
		case 2:
			if free {
				ins.Offset += int16(rng.IntN(65)) - 32
			}
		case 3:
			if free {
				ins.Constant = int64(int32(rng.Uint32()) >> rng.IntN(32))
			}
		case 4:
			if free && ins.OpCode.Class() == other.OpCode.Class() && other.Reference() == "" {
				ins.OpCode = other.OpCode
			}
		case 5:
			if i+1 < len(code) && ins.Symbol() == "" && code[i+1].Symbol() == "" {
				code[i], code[i+1] = code[i+1], code[i]
			}
		}
	}
}

// inLoop reports whether instruction i belongs to a loop, or to the code that initializes its counter.
func inLoop(code asm.Instructions, i int) bool {
	const initialization = 2 // instructions before the loop's label

	for end, jump := range code {
		if end < i || !jump.OpCode.Class().IsJump() || jump.IsFunctionCall() || jump.Reference() == "" {
			continue
		}

		start := slices.IndexFunc(code[:end], func(ins asm.Instruction) bool { return ins.Symbol() == jump.Reference() })
		if start >= 0 && start-initialization <= i {
			return true
		}
	}
	return false
}
