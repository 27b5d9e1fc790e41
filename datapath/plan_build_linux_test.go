package datapath_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	ebpflink "github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// The kernel has all data about the hooks of a program and their maps.
func TestLoadedHooks(t *testing.T) {
	testenv.BPF(t)
	using := func(verdict int32) *ebpf.CollectionSpec { // one map in the program, one in a function that it calls
		spec := withMaps(2)
		spec.Programs["entry"].Instructions = asm.Instructions{
			asm.LoadMapPtr(asm.R1, 0).WithReference("m0"), asm.Call.Label("below"), asm.Mov.Imm(asm.R0, verdict), asm.Return(),
			asm.LoadMapPtr(asm.R1, 0).WithReference("m1").WithSymbol("below"), asm.Mov.Imm(asm.R0, 0), asm.Return(),
		}
		return spec
	}
	for _, composition := range []datapath.Composition{datapath.Pasted, datapath.Called} {
		var hooks []datapath.Hook
		var want []datapath.LoadedHook
		for i, id := range []string{"acme/count", "b c/\"d/e\"", "acme/\x01\n", "é/dp_pre_0 is \"x/y\"", "acme/last"} {
			owner, name, _ := strings.Cut(id, "/")
			h := hook([]datapath.Kind{datapath.Pre, datapath.Pre, datapath.Post, datapath.Post, datapath.Observer}[i],
				name, using(-1))
			h.Owner, h.Composition, h.Priority = owner, composition, i
			hooks = append(hooks, h)
		}
		plan := mustPlan(t, using(2), hooks,
			datapath.Options{Counters: true, CallOriginal: composition == datapath.Called})
		loaded := datapathtest.Load(t, plan.Build())
		for _, h := range hooks {
			found := datapath.LoadedHook{Kind: h.Kind, Owner: h.Owner, Name: h.Name}
			for _, name := range plan.Maps("entry", h.Owner, h.Name) {
				info, err := loaded.Maps[name].Info()
				require.NoError(t, err)
				id, _ := info.ID()
				found.Maps = append(found.Maps, id)
			}
			slices.Sort(found.Maps)
			want = append(want, found)
		}
		info, err := loaded.Programs["entry"].Info()
		require.NoError(t, err)
		instructions, err := info.Instructions()
		require.NoError(t, err)
		assert.Equal(t, want, datapath.LoadedHooks(instructions), composition)
	}
	assert.Empty(t, datapath.LoadedHooks(returning(0)))
}

// Hooks can be programs of the collection itself. Programs that can only be hooks are not loaded;
// all other programs are.
func TestHooksOfTheCollectionItselfLoad(t *testing.T) {
	testenv.BPF(t)
	for _, tc := range []struct {
		name  string
		kind  datapath.Kind
		typ   ebpf.ProgramType
		stays bool
	}{
		{"a program of the entrypoint's type", datapath.Pre, ebpf.XDP, true},
		{"one that takes a verdict", datapath.Post, ebpf.XDP, false},
		{"an Extension", datapath.Pre, ebpf.Extension, false},
		{"an Extension that takes a verdict", datapath.Observer, ebpf.Extension, false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			spec := program(ebpf.XDP, 0, 2)
			h := hook(tc.kind, "a", spec)
			h.Program = "hook"
			spec.Programs["hook"] = program(ebpf.XDP, 0, -1).Programs["entry"]
			if tc.kind == datapath.Pre {
				describe(&h, "xdp_md")
			} else {
				spec.Programs["hook"].Instructions[0] = asm.Mov.Reg(asm.R0, asm.R2)
				describe(&h, "xdp_md", "unsigned int")
			}
			spec.Programs["hook"].Type = tc.typ
			plan := mustPlan(t, spec, []datapath.Hook{h}, datapath.Options{})
			built := plan.Build()
			assert.Equal(t, tc.stays, built.Programs["hook"] != nil)
			assert.NotNil(t, spec.Programs["hook"], "the caller's collection is not changed")
			assert.Equal(t, int32(2), onPacket(t, datapathtest.Load(t, built).Programs["entry"]))
		})
	}
}

// A hook stays in the collection if it has another use, for example as an entrypoint or as the target of a tail call.
func TestHooksThatAreMoreThanHooksStay(t *testing.T) {
	for name, change := range map[string]func(spec *ebpf.CollectionSpec, h *datapath.Hook) []datapath.Hook{
		"in a PROG_ARRAY": func(spec *ebpf.CollectionSpec, _ *datapath.Hook) []datapath.Hook {
			spec.Maps["progs"].Contents = []ebpf.MapKV{{Key: uint32(0), Value: "hook"}}
			return nil
		},
		"an entrypoint": func(*ebpf.CollectionSpec, *datapath.Hook) []datapath.Hook {
			of := hook(datapath.Pre, "b", program(ebpf.XDP, 0, -1))
			of.Entrypoint = "hook"
			return []datapath.Hook{of}
		},
		"of the same name as another collection's": func(spec *ebpf.CollectionSpec, h *datapath.Hook) []datapath.Hook {
			h.Collection = spec.Copy()
			return nil
		},
		"an Extension with a target": func(spec *ebpf.CollectionSpec, _ *datapath.Hook) []datapath.Hook {
			spec.Programs["hook"].Type, spec.Programs["hook"].AttachTarget = ebpf.Extension, &ebpf.Program{}
			return nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			spec := tailCall(ebpf.XDP, 0, 2)
			h := hook(datapath.Post, "a", spec)
			h.Program = "hook"
			spec.Programs["hook"] = program(ebpf.XDP, 0, -1).Programs["entry"]
			describe(&h, "xdp_md", "unsigned int")
			spec.Programs["hook"].Type = ebpf.XDP
			plan := mustPlan(t, spec, append(change(spec, &h), h), datapath.Options{})
			assert.NotNil(t, plan.Build().Programs["hook"])
		})
	}
}

// When hooks change, maps and variables of the remaining hooks are kept by the names that both plans return.
func TestMapsOutliveAChangeOfHooks(t *testing.T) {
	testenv.BPF(t)
	counting := func(verdict int32) *ebpf.CollectionSpec {
		spec := program(ebpf.XDP, 0, verdict,
			asm.LoadMapValue(asm.R1, 0, 0).WithReference(".bss"), asm.LoadMem(asm.R2, asm.R1, 0, asm.DWord),
			asm.Add.Imm(asm.R2, 1), asm.StoreMem(asm.R1, 0, asm.R2, asm.DWord))
		spec.Maps = map[string]*ebpf.MapSpec{".bss": {
			Name: ".bss", Type: ebpf.Array, KeySize: 4, ValueSize: 8, MaxEntries: 1,
			Contents: []ebpf.MapKV{{Key: uint32(0), Value: make([]byte, 8)}},
		}}
		spec.Variables = map[string]*ebpf.VariableSpec{"runs": {Name: "runs", SectionName: ".bss", Value: make([]byte, 8)}}
		return spec
	}
	original, stays := counting(2), counting(-1)
	require.NoError(t, stays.Variables["runs"].Set(uint64(100)))
	load := func(old *ebpf.Collection, oldPlan *datapath.Plan, hooks ...datapath.Hook) (*ebpf.Collection, *datapath.Plan) {
		plan := mustPlan(t, original, hooks, datapath.Options{})
		kept := map[string]*ebpf.Map{}
		if old != nil {
			kept[".bss"] = old.Maps[".bss"]
			before := oldPlan.Maps("entry", "acme", "stays")
			for own, name := range plan.Maps("entry", "acme", "stays") {
				kept[name] = old.Maps[before[own]]
			}
		}
		collection, err := ebpf.NewCollectionWithOptions(plan.Build(), ebpf.CollectionOptions{MapReplacements: kept})
		require.NoError(t, err)
		t.Cleanup(collection.Close)
		onPacket(t, collection.Programs["entry"])
		return collection, plan
	}
	runs := func(c *ebpf.Collection, name string) (n uint64) {
		require.NoError(t, c.Variables[name].Get(&n))
		return n
	}
	first, plan := load(nil, nil, hook(datapath.Pre, "stays", stays))
	second, next := load(first, plan, hook(datapath.Pre, "new", counting(-1)), hook(datapath.Pre, "stays", stays))
	name := next.Variables("entry", "acme", "stays")["runs"]
	assert.Equal(t, uint64(102), runs(second, name), "the hook that stayed")
	assert.Equal(t, uint64(2), runs(second, "runs"), "the original, whose variable has the same name")
	assert.Equal(t, uint64(1), runs(second, next.Variables("entry", "acme", "new")["runs"]), "the new hook")
}

// A program's name may be invalid in BTF, which accepts only letters, digits and underscores, and no digit
// at the start.
func TestEntrypointsOfAnyNameLoad(t *testing.T) {
	testenv.BPF(t)
	for _, name := range []string{"", "0day", "a-b.c", "日本", "dp_pre_0"} {
		spec := program(ebpf.XDP, 0, 2)
		spec.Programs["entry"].Name = name
		called := hook(datapath.Post, "a", program(ebpf.XDP, 0, -1))
		called.Composition = datapath.Called
		plan, err := datapath.NewPlan(spec, []datapath.Hook{called}, datapath.Options{CallOriginal: true})
		require.NoError(t, err, name)
		assert.Equal(t, int32(2), onPacket(t, datapathtest.Load(t, plan.Build()).Programs["entry"]), name)
	}
}

// Changes of hooks and specs after NewPlan do not affect the plan.
func TestPlansDoNotChange(t *testing.T) {
	spec, code := tailCall(ebpf.XDP, 0, 2), program(ebpf.XDP, 0, -1)
	h := hook(datapath.Pre, "a", code)
	h.Before, h.After, h.Proceed = []string{"gone"}, []string{"other"}, []int32{-1, 2}
	slot := hook(datapath.Post, "b", nil)
	slot.Proceed = []int32{-1, 3}
	hooks := []datapath.Hook{h, slot}
	plan := mustPlan(t, spec, hooks, datapath.Options{Features: datapath.Features{Freplace: true}})
	printed, built, ignored, slots := plan.String(), plan.Build(), plan.Ignored(), plan.Slots()
	h.Before[0], h.After[0], h.Proceed[1], slot.Proceed[1] = "b", "b", 7, 7
	hooks[0].Name, hooks[1].Kind = "changed", datapath.Observer
	code.Programs["entry"].Instructions[0] = asm.Mov.Imm(asm.R0, 7)
	code.Programs["entry"].Type = ebpf.SchedCLS
	spec.Programs["entry"].Instructions[0], spec.Maps["progs"].MaxEntries = asm.Mov.Imm(asm.R0, 7), 7
	delete(spec.Programs, "entry")
	slots[0].Hook.Proceed[1] = 7
	assert.Equal(t, printed, plan.String())
	assert.Equal(t, built, plan.Build())
	assert.Equal(t, ignored, plan.Ignored())
	assert.Equal(t, []int32{-1, 3}, plan.Slots()[0].Hook.Proceed)
}

// An original in place can be as large as the kernel allows, because no jump spans it.
func TestLargeOriginalInPlace(t *testing.T) {
	testenv.BPF(t)
	for _, counters := range []bool{false, true} {
		plan := mustPlan(t, program(ebpf.XDP, 0, 2, long(40000)...),
			[]datapath.Hook{hook(datapath.Pre, "a", program(ebpf.XDP, 0, -1))}, datapath.Options{Counters: counters})
		assert.Equal(t, int32(2), onPacket(t, datapathtest.Load(t, plan.Build()).Programs["entry"]))
	}
}

// attachment attaches a program, or replaces the attached one.
type attachment func(p *ebpf.Program) error

// byLink attaches by a link, and updates it.
func byLink(t *testing.T, attach func(p *ebpf.Program) (ebpflink.Link, error)) attachment {
	var l ebpflink.Link
	t.Cleanup(func() {
		if l != nil {
			require.NoError(t, l.Close())
		}
	})
	return func(p *ebpf.Program) (err error) {
		if l != nil {
			return l.Update(p)
		}
		l, err = attach(p)
		return err
	}
}

const loopback = 1 // the index of the loopback interface in each namespace

// Generations of linked hooks, with different hooks and compositions, replace each other while packets pass.
// Every packet passes the hook that all generations have, and no packet is lost. At the end, the program is detached.
func TestGenerationsUnderTraffic(t *testing.T) {
	l := newLab(t)
	for name, tc := range map[string]struct {
		kind   string
		attach func(t *testing.T, k kind) attachment
	}{
		"clsact": {"TC", func(*testing.T, kind) attachment {
			return func(p *ebpf.Program) error { return setFilter(netlink.HANDLE_MIN_INGRESS, 1, p) }
		}},
		"TCX": {"TCX ingress", func(t *testing.T, k kind) attachment {
			return byLink(t, func(p *ebpf.Program) (ebpflink.Link, error) {
				return ebpflink.AttachTCX(ebpflink.TCXOptions{Interface: loopback, Program: p, Attach: k.attach})
			})
		}},
		"XDP": {"XDP", func(t *testing.T, _ kind) attachment {
			return byLink(t, func(p *ebpf.Program) (ebpflink.Link, error) {
				return ebpflink.AttachXDP(ebpflink.XDPOptions{Interface: loopback, Program: p, Flags: ebpflink.XDPGenericMode})
			})
		}},
		"cgroup": {"cgroup_skb egress", func(t *testing.T, k kind) attachment {
			return byLink(t, func(p *ebpf.Program) (ebpflink.Link, error) {
				return ebpflink.AttachCgroup(ebpflink.CgroupOptions{Path: l.cgroup, Attach: k.attach, Program: p})
			})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			for _, k := range runnable() {
				if k.name == tc.kind {
					needAttachType(t, k.attach)
					l.do(t, func() { checkGenerations(t, k, tc.attach(t, k)) })
				}
			}
		})
	}
}

// checkGenerations attaches one generation after the other. Each has the hook that counts, and other hooks that change.
func checkGenerations(t *testing.T, k kind, attach attachment) {
	t.Helper()
	count, counted := newCounter(t)
	counting := k.spec(append(count, returning(k.proceed[0])...))

	generation := func(seed uint64) *ebpf.Collection {
		rng := rand.New(rand.NewPCG(seed, 7))
		hooks := []datapath.Hook{hook(datapath.Pre, "counts", counting)}
		for i := range rng.IntN(12) {
			kind := []datapath.Kind{datapath.Pre, datapath.Post, datapath.Observer}[rng.IntN(3)]
			hooks = append(hooks, hook(kind, fmt.Sprint(i), k.spec(returning(k.proceed[0]))))
		}
		for i := range hooks {
			hooks[i].Priority, hooks[i].Composition = rng.IntN(5), datapath.Composition(rng.IntN(3))
		}
		plan := mustPlan(t, k.spec(returning(k.pass)), hooks, datapath.Options{Counters: rng.IntN(2) == 0})
		collection, err := ebpf.NewCollection(plan.Build())
		require.NoError(t, err)
		return collection
	}
	current := generation(0)
	require.NoError(t, attach(current.Programs["entry"]))
	sent, stop := traffic(t)
	for seed := range rounds(t, 4, 20) {
		next := generation(uint64(seed))
		require.NoError(t, attach(next.Programs["entry"]))
		current.Close()
		current = next
	}
	stop()
	current.Close()
	seen := counted()
	assert.Equal(t, *sent, seen, "packets that the hook saw")
	assert.NotZero(t, seen)

	plan := mustPlan(t, k.spec(returning(k.pass)), nil, datapath.Options{})
	without, err := ebpf.NewCollection(plan.Build())
	require.NoError(t, err)
	defer without.Close()
	require.NoError(t, attach(without.Programs["entry"]))
	_, stop = traffic(t)
	stop()
	assert.Equal(t, seen, counted(), "packets that the hook saw when it was gone")
}

// newCounter returns code that counts its runs, and a function that reads the count.
func newCounter(t *testing.T) (asm.Instructions, func() uint64) {
	counter, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.Array, KeySize: 4, ValueSize: 8, MaxEntries: 1})
	require.NoError(t, err)
	t.Cleanup(func() { _ = counter.Close() })
	load := asm.LoadMapValue(asm.R1, 0, 0)
	require.NoError(t, load.AssociateMap(counter))
	return asm.Instructions{load, asm.Mov.Imm(asm.R2, 1), asm.StoreXAdd(asm.R1, asm.R2, asm.DWord)}, func() (n uint64) {
		require.NoError(t, counter.Lookup(uint32(0), &n))
		return n
	}
}

// traffic sends datagrams over loopback, each after the arrival of the previous one, until it is stopped.
// A lost datagram fails the test.
func traffic(t *testing.T) (sent *uint64, stop func()) {
	t.Helper()
	s := newSender(t)
	patience := unix.Timeval{Sec: 60}
	require.NoError(t, unix.SetsockoptTimeval(s.to, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &patience))
	require.NoError(t, s.send())
	sent = new(uint64)
	*sent = 1
	var running sync.WaitGroup
	done := make(chan struct{})
	var failed error
	running.Go(func() {
		for ; failed == nil; *sent++ {
			select {
			case <-done:
				return
			default:
				failed = s.send()
			}
		}
	})
	return sent, func() {
		close(done)
		running.Wait()
		require.NoError(t, failed)
	}
}
