package datapath_test

import (
	"errors"
	"math/rand/v2"
	"slices"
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
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const (
	tcNext, tcPass, tcDrop = -1, 0, 2
	skbMark                = 8 // offset in struct __sk_buff
	exitProgram, exitMap   = "dp_exit_entry", "dp_exit_entry__verdicts"
)

func tcKind() kind { return runnable()[2] }

// egressList is the list of TC programs for the frames that a loopback interface sends. The programs run during the
// sender's system call, which fails if they drop the frame.
type egressList struct {
	host   *rig.Host
	socket int
	clsact bool
	links  []ebpflink.Link
}

// onLists runs a test with TCX and with clsact.
func onLists(t *testing.T, test func(t *testing.T, l *egressList)) {
	testenv.BPF(t)
	for name, clsact := range map[string]bool{"TCX": false, "clsact": true} {
		if !clsact && testenv.Before(6, 6) {
			continue
		}
		t.Run(name, func(t *testing.T) {
			l := &egressList{host: rig.NewHost(t), clsact: clsact}
			require.NoError(t, l.host.Do(func() error {
				l.socket = socket(t, unix.AF_PACKET, unix.SOCK_RAW)
				return nil
			}))
			t.Cleanup(func() {
				for _, a := range l.links {
					assert.NoError(t, a.Close())
				}
			})
			test(t, l)
		})
	}
}

// set replaces the first programs of the list, or adds them.
func (l *egressList) set(t *testing.T, programs ...*ebpf.Program) {
	t.Helper()
	for i, p := range programs {
		require.NoError(t, l.host.Do(func() error {
			if l.clsact {
				return setFilter(netlink.HANDLE_MIN_EGRESS, uint16(1+i), p)
			}
			if i < len(l.links) {
				return l.links[i].Update(p)
			}
			a, err := ebpflink.AttachTCX(ebpflink.TCXOptions{Interface: loopback, Attach: ebpf.AttachTCXEgress, Program: p})
			if err == nil {
				l.links = append(l.links, a)
			}
			return err
		}))
	}
}

// setFilter sets a program of the qdisc clsact of the loopback interface in the caller's namespace.
func setFilter(parent uint32, priority uint16, p *ebpf.Program) error {
	conn, err := nl.Open()
	if err != nil {
		return err
	}
	defer conn.Close()
	lo := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Name: "lo", Index: loopback}}
	if err := conn.AddClsact(lo); err != nil {
		return err
	}
	attrs := netlink.FilterAttrs{
		LinkIndex: loopback, Parent: parent, Handle: 1, Priority: priority, Protocol: unix.ETH_P_ALL,
	}
	return conn.ReplaceFilter(lo, &netlink.BpfFilter{FilterAttrs: attrs, Fd: p.FD(), DirectAction: true})
}

// passes sends a frame with a mark, and reports whether the list let it pass.
func (l *egressList) passes(t *testing.T, mark int) bool {
	t.Helper()
	require.NoError(t, unix.SetsockoptInt(l.socket, unix.SOL_SOCKET, unix.SO_MARK, mark))
	err := unix.Sendto(l.socket, make([]byte, 60), 0, &unix.SockaddrLinklayer{Ifindex: loopback})
	if !errors.Is(err, unix.ENOBUFS) {
		require.NoError(t, err)
	}
	return err == nil
}

// tcProgram loads a program of another tool.
func tcProgram(t testing.TB, code ...asm.Instructions) *ebpf.Program {
	t.Helper()
	return datapathtest.Load(t, tcKind().spec(slices.Concat(code...))).Programs["entry"]
}

// planAndLoad returns a plan and its loaded collection.
func planAndLoad(t testing.TB, spec *ebpf.CollectionSpec,
	hooks []datapath.Hook, o datapath.Options,
) (*datapath.Plan, *ebpf.Collection) {
	t.Helper()
	plan := mustPlan(t, spec, hooks, o)
	return plan, datapathtest.Load(t, plan.Build())
}

// observed loads "entry" with an exit handler, whose observer records the verdicts.
func observed(t *testing.T, spec *ebpf.CollectionSpec) (*ebpf.Collection, *datapathtest.Trace) {
	t.Helper()
	trace := datapathtest.NewTrace(t)
	observer := hook(datapath.Observer, "trace", tcKind().spec(append(trace.RecordRegister(asm.R2), returning(0)...)))
	_, loaded := planAndLoad(t, spec, []datapath.Hook{observer}, datapath.Options{ExitHandlers: "entry"})
	return loaded, trace
}

// returningMark returns the mark of the packet as the verdict.
func returningMark() asm.Instructions {
	return asm.Instructions{asm.LoadMem(asm.R0, asm.R1, skbMark, asm.Word), asm.Return()}
}

// An entrypoint and its handler follow the rules of a single program, and a program between them gets every packet.
func TestExitHandlersKeepTheRules(t *testing.T) {
	onLists(t, func(t *testing.T, l *egressList) {
		k := tcKind()
		k.other = tcNext // a redirection needs a target
		trace, between := datapathtest.NewTrace(t), datapathtest.NewTrace(t)
		foreign := tcProgram(t, between.Record(1), returning(tcNext))
		for seed := range rounds(t, 6, 18) {
			rng := rand.New(rand.NewPCG(uint64(seed), 9))
			c := chain{kind: k, original: []int32{tcPass, tcDrop, tcNext}[seed%3], links: randomLinks(rng, k)}
			o := datapath.Options{
				ExitHandlers: "entry", Shared: []string{"", "entry"}[seed%2], Counters: rng.IntN(2) == 0,
				CallOriginal: rng.IntN(2) == 0,
			}
			plan, loaded := planAndLoad(t, c.entry(trace), greedy(rng, c.hooks(trace, datapath.Composition(rng.IntN(3)))), o)
			want, verdict := c.expect()
			if o.Shared != "" {
				want, verdict = c.withRandomMask(t, rng, plan, loaded).expect()
			}
			l.set(t, loaded.Programs["entry"], foreign, loaded.Programs[exitProgram])
			require.Equal(t, verdict != tcDrop, l.passes(t, 0), "seed %d\n%s", seed, plan)
			require.Equal(t, want, trace.Take(t), "seed %d\n%s", seed, plan)
			require.Len(t, between.Take(t), 1)
			c.requireCounted(t, plan, loaded, want)
		}
	})
}

// requireCounted compares the counters, if the plan has them, with the trace of the only run.
func (c chain) requireCounted(t *testing.T, plan *datapath.Plan, loaded *ebpf.Collection, trace []int32) {
	t.Helper()
	if loaded.Maps[datapath.CountersMap] == nil {
		return
	}
	runs := make([]uint64, len(c.links))
	for i := 0; i < len(trace); i++ {
		if id := trace[i]; id != originalID {
			runs[id]++
			if c.links[id].kind != datapath.Pre {
				i++ // the verdict argument
			}
		}
	}
	counters, err := plan.ReadCounters(loaded.Maps[datapath.CountersMap])
	require.NoError(t, err)
	for i, l := range c.links {
		require.Equal(t, l.name, counters[i].Hook)
		require.Equal(t, runs[i], counters[i].Runs, l.name)
	}
}

func TestExitsOfTailCalledPrograms(t *testing.T) {
	onLists(t, func(t *testing.T, l *egressList) {
		for way, verdict := range map[string]int32{
			"once": tcDrop, "twice": tcDrop, "from a function": tcDrop, "to nothing": tcPass, "without end": tcPass,
		} {
			loaded, trace := observed(t, tailCalling(tcKind(), way, tcPass, tcDrop))
			l.set(t, loaded.Programs["entry"], loaded.Programs[exitProgram])
			assert.Equal(t, verdict == tcPass, l.passes(t, 0), way)
			assert.Equal(t, []int32{verdict}, trace.Take(t), way)
			if way == "to nothing" {
				require.NoError(t, loaded.Maps["progs"].Put(uint32(3), tcProgram(t, returning(tcDrop))))
				assert.False(t, l.passes(t, 0), "a program that enters the array later")
				assert.Equal(t, []int32{tcDrop}, trace.Take(t))
			}
		}
	})
}

// inArray returns a collection in which "root" tail-calls "entry" for packets without a mark, and "entry" has the code.
func inArray(code ...asm.Instructions) *ebpf.CollectionSpec {
	spec := tailCalling(tcKind(), "once", tcNext, 0)
	spec.Maps["progs"].Contents = []ebpf.MapKV{{Key: uint32(0), Value: "entry"}}
	spec.Programs = tcKind().spec(slices.Concat(code...)).Programs
	spec.Programs["root"] = tcKind().spec(append(asm.Instructions{
		asm.LoadMem(asm.R3, asm.R1, skbMark, asm.Word),
		asm.LoadMapPtr(asm.R2, 0).WithReference("progs"), asm.FnTailCall.Call(),
	}, returning(tcNext)...)).Programs["entry"]
	return spec
}

// The entrypoint tail-calls itself up to the kernel's limit. The verdict of the innermost run counts, once.
func TestExitHandlerOfAProgramInAnArray(t *testing.T) {
	onLists(t, func(t *testing.T, l *egressList) {
		loaded, trace := observed(t, inArray(asm.Instructions{asm.Mov.Reg(asm.R6, asm.R1)}, tailCallTo(0), returning(tcDrop)))
		l.set(t, loaded.Programs["root"], cloning(t, 1, tcNext), loaded.Programs[exitProgram])
		for range 2 {
			assert.False(t, l.passes(t, 0))
			assert.Equal(t, []int32{tcDrop}, trace.Take(t), "the nested copy bypasses the entrypoint")
			assert.True(t, l.passes(t, 1), "a packet that bypasses the entrypoint")
			assert.Empty(t, trace.Take(t))
		}
	})
}

// The kernel does not extend a program in an array, but it extends the handler.
func TestGuestExitHandlerHasSlots(t *testing.T) {
	testenv.InGuest(t)
	onLists(t, func(t *testing.T, l *egressList) {
		o := datapath.Options{ExitHandlers: "entry", Features: datapath.Features{Freplace: true}}
		plan, loaded := planAndLoad(t, inArray(returning(tcDrop)), []datapath.Hook{hook(datapath.Post, "allow", nil)}, o)
		trace := datapathtest.NewTrace(t)
		d := &dispatcher{plan: plan, program: loaded.Programs[plan.Slots()[0].Entrypoint]}
		d.fill(t, func(datapath.SlotInfo) asm.Instructions {
			return append(trace.RecordRegister(asm.R2), returning(tcPass)...)
		})
		l.set(t, loaded.Programs["root"], loaded.Programs[exitProgram])
		assert.True(t, l.passes(t, 0))
		assert.Equal(t, []int32{tcDrop}, trace.Take(t))
	})
}

const copyMark = 77

// cloning returns a program that sends copies of each packet through the same list. The copies have copyMark,
// and it returns ofCopies for them.
func cloning(t *testing.T, copies int, ofCopies int32) *ebpf.Program {
	return tcProgram(t, asm.Instructions{
		asm.Mov.Reg(asm.R6, asm.R1), asm.Mov.Imm(asm.R0, ofCopies),
		asm.LoadMem(asm.R2, asm.R6, skbMark, asm.Word), asm.JEq.Imm(asm.R2, copyMark, "out"),
		asm.Mov.Imm(asm.R2, copyMark), asm.StoreMem(asm.R6, skbMark, asm.R2, asm.Word),
	}, slices.Repeat(asm.Instructions{
		asm.Mov.Reg(asm.R1, asm.R6), asm.Mov.Imm(asm.R2, loopback), asm.Mov.Imm(asm.R3, 0), asm.FnCloneRedirect.Call(),
	}, copies), asm.Instructions{asm.Mov.Imm(asm.R0, tcNext), asm.Return().WithSymbol("out")})
}

func TestExitHandlersUnderNesting(t *testing.T) {
	onLists(t, func(t *testing.T, l *egressList) {
		loaded, trace := observed(t, tcKind().spec(returningMark()))
		for _, c := range []struct {
			name     string
			copies   int
			ofCopies int32
			seen     int // copies that reach the handler
			lost     bool
		}{
			{name: "one nested run", copies: 1, ofCopies: tcNext, seen: 1},
			{name: "more nested runs than records", copies: 100, ofCopies: tcNext, seen: 100},
			{name: "abandoned records fill the ring", copies: 63, ofCopies: tcDrop},
			{name: "abandoned records overwrite the outer one", copies: 64, ofCopies: tcDrop, lost: true},
			{name: "after the loss", copies: 1, ofCopies: tcNext, seen: 1},
		} {
			l.set(t, loaded.Programs["entry"], cloning(t, c.copies, c.ofCopies), loaded.Programs[exitProgram])
			for _, verdict := range []int32{tcDrop, tcPass} {
				want := slices.Repeat([]int32{copyMark}, c.seen)
				if !c.lost {
					want = append(want, verdict)
				}
				assert.Equal(t, verdict == tcPass && !c.lost, l.passes(t, int(verdict)), c.name)
				assert.Equal(t, want, trace.Take(t), c.name)
			}
		}
	})
}

// The kernel uses the addresses of packets again. An abandoned record must not decide about a later packet.
func TestExitHandlerAfterAbandonedRecords(t *testing.T) {
	onLists(t, func(t *testing.T, l *egressList) {
		loaded, trace := observed(t, tcKind().spec(returningMark()))
		foreign := cloning(t, 0, tcDrop)
		l.set(t, tcProgram(t, returning(tcNext)), foreign, loaded.Programs[exitProgram])
		require.True(t, l.passes(t, tcDrop), "the handler is attached first")
		l.set(t, loaded.Programs["entry"])
		for i := range 200 {
			verdict := []int32{tcPass, tcDrop, tcNext}[i%3]
			require.False(t, l.passes(t, copyMark))
			require.Equal(t, verdict != tcDrop, l.passes(t, int(verdict)))
			require.Equal(t, []int32{verdict}, trace.Take(t))
		}
	})
}

// The program in the document reads and changes the stored verdict.
func TestDocumentedProgramBeforeAnExitHandler(t *testing.T) {
	testenv.BPF(t)
	source := shownIn(t, "../docs/reference/stored-formats.md", "\n## Stored verdicts\n", "\n## Pins", "c")
	spec, err := ebpf.LoadCollectionSpec(compileLikeDocument(t, source))
	require.NoError(t, err)
	onLists(t, func(t *testing.T, l *egressList) {
		loaded, trace := observed(t, tcKind().spec(returning(tcDrop)))
		foreign, err := ebpf.NewCollectionWithOptions(spec,
			ebpf.CollectionOptions{MapReplacements: map[string]*ebpf.Map{"verdicts": loaded.Maps[exitMap]}})
		require.NoError(t, err)
		defer foreign.Close()
		l.set(t, loaded.Programs["entry"], foreign.Programs["pardon"], loaded.Programs[exitProgram])
		assert.False(t, l.passes(t, 0))
		assert.True(t, l.passes(t, 42))
		assert.Equal(t, []int32{tcDrop, tcPass}, trace.Take(t))
	})
}

func TestBlameInAnExitHandler(t *testing.T) {
	testenv.BPF(t)
	bad := tcKind().spec(append(asm.Instructions{asm.Mov.Imm(asm.R1, 20)}, returningMark()...))
	blamed := blame(t, tcKind().spec(returning(0)), []datapath.Hook{hook(datapath.Post, "bad", bad)},
		datapath.Options{ExitHandlers: "entry"})
	require.NotNil(t, blamed)
	assert.Equal(t, "entry bad", blamed.Entrypoint+" "+blamed.Hook)
}

func TestRefusedExitHandlers(t *testing.T) {
	ofRoot := func(kind datapath.Kind) []datapath.Hook {
		h := hook(kind, "a", tcKind().spec(returning(tcNext)))
		h.Entrypoint = "root"
		return []datapath.Hook{h}
	}
	plan := mustPlan(t, inArray(returning(0)), ofRoot(datapath.Pre), datapath.Options{ExitHandlers: "entry"})
	for _, c := range []struct {
		spec        *ebpf.CollectionSpec
		hooks       []datapath.Hook
		names, want string
	}{
		{
			program(ebpf.XDP, 0, 2), nil, "entry",
			`program "entry" is of type XDP, and ExitHandlers is for the types [SchedCLS]`,
		},
		{inArray(returning(0)), nil, "absent", `no program "absent", which is in ExitHandlers`},
		{inArray(returning(0)), nil, "root entry", `entrypoint "root": needs the verdict of its tail call of "entry"`},
		{
			inArray(returning(0)), ofRoot(datapath.Observer), "entry",
			`entrypoint "root": needs the verdict of its tail call of "entry"`,
		},
		{plan.Build(), nil, "entry", `has a program "dp_exit_entry"`},
	} {
		_, err := datapath.NewPlan(c.spec, c.hooks, datapath.Options{ExitHandlers: c.names})
		assert.ErrorContains(t, err, c.want)
	}
}
