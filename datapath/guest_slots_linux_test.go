package datapath_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/btf"
	ebpflink "github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/test/rig"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// inSlots limits a kind to the verdicts that extensions of its type can return, because the verifier limits them to the
// range of the type.
func (k kind) inSlots() kind {
	k.proceed = k.proceed[:1]
	return k
}

// Filled slots behave like linked hooks, for every type that has test runs.
func TestGuestSlots(t *testing.T) {
	testenv.InGuest(t)
	for _, k := range runnable() {
		k := k.inSlots()
		observer := link{name: "o", kind: datapath.Observer, returns: k.pass}
		cases := map[string][]link{
			"all proceed": {
				preLink("a", k.proceed[0]), preLink("b", k.proceed[0]), postLink("c", k.proceed[0]),
				postLink("d", k.proceed[0]), observer,
			},
			"the first pre hook ends": {preLink("a", k.stop), preLink("b", k.proceed[0]), postLink("c", k.stop), observer},
			"a post hook overrides":   {preLink("a", k.proceed[0]), postLink("c", k.stop), postLink("d", k.other), observer},
			"a post hook of the ended": {
				preLink("a", k.stop),
				{name: "c", kind: datapath.Post, returns: k.pass, after: true, proceed: []int32{k.stop}}, observer,
			},
			"only observers": {observer},
			"a mask of several": {{
				name: "a", kind: datapath.Pre, returns: k.pass, proceed: []int32{k.proceed[0], k.pass},
			}, postLink("c", k.proceed[0])},
		}
		t.Run(k.name, func(t *testing.T) {
			for name, links := range cases {
				t.Run(name, func(t *testing.T) {
					for _, called := range []bool{false, true} {
						o := datapath.Options{CallOriginal: called, Counters: called, SlotsFailOpen: true}
						chain{kind: k, original: k.pass, links: links}.checkSlots(t, o)
					}
				})
			}
		})
	}
}

// The verifier removes functions that are never called, and then confuses its data on the functions behind them.
// A slot there could not be replaced if its neighbor takes pointers to the packet.
func TestGuestSlotNextToAnUnusedFunction(t *testing.T) {
	testenv.InGuest(t)
	k := runnable()[2]
	bytes := btf.FuncParam{Name: "bytes", Type: &btf.Pointer{Target: &btf.Void{}}}
	first := &btf.Func{
		Name: "first", Type: &btf.FuncProto{Return: &btf.Int{Name: "int", Size: 4}, Params: []btf.FuncParam{bytes, bytes}},
	}
	original := asm.Instructions{
		asm.Mov.Imm(asm.R0, 0), asm.JNE.Imm(asm.R0, 0, "never"),
		asm.LoadMem(asm.R2, asm.R1, 80, asm.Word), asm.LoadMem(asm.R1, asm.R1, 76, asm.Word),
		asm.Call.Label("first"), asm.Return(), asm.Call.Label("unused").WithSymbol("never"), asm.Return(),
		asm.Mov.Imm(asm.R0, 0).WithSymbol("unused"), asm.Return(),
		btf.WithFuncMetadata(asm.Mov.Imm(asm.R0, k.pass).WithSymbol("first"), first), asm.Return(),
	}
	d := loadDispatcher(t, k.spec(original), []datapath.Hook{hook(datapath.Post, "a", nil)}, datapath.Options{})
	d.fill(t, func(datapath.SlotInfo) asm.Instructions { return returning(k.stop) })
	assert.Equal(t, k.stop, k.run(t, d.program))
}

// Variables that make this test binary the other process of a test.
const (
	fillProgramID = "CNIKIT_TEST_FILL_PROGRAM_ID"
	fillFunction  = "CNIKIT_TEST_FILL_FUNCTION"
	fillPin       = "CNIKIT_TEST_FILL_PIN"
)

// TestGuestFiller is not a test, but the other process of a test. It gets the ID of a program, the name of a function
// in it, and the path at which to pin its extension, like a plugin of Cilium.
func TestGuestFiller(t *testing.T) {
	testenv.InGuest(t)
	if os.Getenv(fillPin) == "" {
		return
	}
	id, err := strconv.ParseUint(os.Getenv(fillProgramID), 10, 32)
	require.NoError(t, err)
	target, err := ebpf.NewProgramFromID(ebpf.ProgramID(id))
	require.NoError(t, err)
	plan := mustPlan(t, program(ebpf.SchedCLS, 0, 0), []datapath.Hook{hook(datapath.Pre, "a", nil)},
		datapath.Options{Features: datapath.Features{Freplace: true}})
	s := plan.Slots()[0] // only for the prototype
	s.Function = os.Getenv(fillFunction)
	ext, err := ebpf.NewProgram(extension(target, s, returning(5)))
	require.NoError(t, err)
	require.NoError(t, ext.Pin(os.Getenv(fillPin)))
}

// Another process fills the slot in the order of Cilium's protocol: it pins an extension, the owner of the dispatcher
// removes the pin, attaches the extension and pins the link. The hook outlives the handles of both processes.
func TestGuestSlotOfAnotherProcess(t *testing.T) {
	testenv.InGuest(t)
	d := loadDispatcher(t, program(ebpf.SchedCLS, 0, 0), []datapath.Hook{hook(datapath.Pre, "a", nil)}, datapath.Options{})
	info, err := d.program.Info()
	require.NoError(t, err)
	id, ok := info.ID()
	require.True(t, ok)
	s := d.plan.Slots()[0]
	pin := filepath.Join("/sys/fs/bpf", "entry_"+s.Function)
	other := exec.Command(os.Args[0], "-test.run=^TestGuestFiller$", "-test.v")
	other.Env = append(os.Environ(), fmt.Sprintf("%s=%d", fillProgramID, id), fillFunction+"="+s.Function, fillPin+"="+pin)
	out, err := other.CombinedOutput()
	require.NoError(t, err, "%s", out)

	ext, err := ebpf.LoadPinnedProgram(pin, nil)
	require.NoError(t, err)
	require.NoError(t, os.Remove(pin))
	l, err := ebpflink.AttachFreplace(d.program, s.Function, ext)
	require.NoError(t, err)
	require.NoError(t, l.Pin(pin))
	require.NoError(t, ext.Close())
	require.NoError(t, l.Close())
	assert.Equal(t, int32(5), datapathtest.Run(t, d.program, somePacket()).Verdict, "the hook's verdict")

	// The kernel releases an unpinned link in the background.
	require.NoError(t, os.Remove(pin))
	rig.Await(t, "the empty slot denies", func() bool { return datapathtest.Run(t, d.program, somePacket()).Verdict == 2 })
}

// A slot can be replaced only once: to change a hook, load a new dispatcher.
func TestGuestSlotIsReplacedOnce(t *testing.T) {
	testenv.InGuest(t)
	d := loadDispatcher(t, program(ebpf.XDP, 0, 2), []datapath.Hook{hook(datapath.Pre, "a", nil)}, datapath.Options{})
	s := d.plan.Slots()[0]
	first, err := ebpf.NewProgram(extension(d.program, s, returning(-1)))
	require.NoError(t, err)
	defer first.Close()
	second, err := ebpf.NewProgram(extension(d.program, s, returning(1)))
	require.NoError(t, err)
	defer second.Close()
	l, err := ebpflink.AttachFreplace(d.program, s.Function, first)
	require.NoError(t, err)
	defer l.Close()
	_, err = ebpflink.AttachFreplace(d.program, s.Function, second)
	require.ErrorContains(t, err, "busy")
	require.Error(t, l.Update(second))
}

// Slots accept hooks that change packets or make tail calls, because they contain a call with the same properties.
// A plain function does not accept them on kernels that check this (6.12; not 6.1).
func TestGuestSlotsTakeHooksThatChangePackets(t *testing.T) {
	testenv.InGuest(t)
	for _, k := range runnable() {
		if k.program == ebpf.XDP || k.program == ebpf.SchedCLS {
			t.Run(k.name, func(t *testing.T) {
				for name, code := range packetChangers(t, k) {
					t.Run(name, func(t *testing.T) { checkPacketChanger(t, k, code) })
				}
			})
		}
	}
}

// The kernel counts a tail call as a change of packets, also in types that do not have packets.
func TestGuestCgroupSlotsTakeHooksWithTailCalls(t *testing.T) {
	testenv.InGuest(t)
	for _, k := range everyKind() {
		if !slices.Contains([]ebpf.ProgramType{ebpf.CGroupSKB, ebpf.CGroupSock, ebpf.CGroupSockAddr, ebpf.SockOps},
			k.program) || !k.loads(t) {
			continue
		}
		t.Run(k.name, func(t *testing.T) {
			code := packetChangers(t, k)["a tail call"]
			code = append(code[:len(code)-len(returning(1))], returning(1)...)
			d := loadDispatcher(t, k.spec(returning(k.pass)), []datapath.Hook{hook(datapath.Pre, "a", nil)}, datapath.Options{})
			d.fill(t, func(datapath.SlotInfo) asm.Instructions { return code })
		})
	}
}

// The network stack keeps its own data in skb->cb. Like any cgroup_skb program, a slot must find it cleared.
func TestGuestCgroupSlotsGetTheirOwnControlBlock(t *testing.T) {
	testenv.InGuest(t)
	const cb, words = 48, 5 // in __sk_buff

	allowIfCleared := asm.Instructions{asm.Mov.Imm(asm.R0, 0)}
	for i := range int16(words) {
		allowIfCleared = append(allowIfCleared,
			asm.LoadMem(asm.R2, asm.R1, cb+4*i, asm.Word),
			asm.JNE.Imm(asm.R2, 0, "done"),
		)
	}
	allowIfCleared = append(allowIfCleared, asm.Mov.Imm(asm.R0, 1), asm.Return().WithSymbol("done"))

	ingress := kind{program: ebpf.CGroupSKB, attach: ebpf.AttachCGroupInetIngress}
	d := loadDispatcher(t, ingress.spec(returning(1)), []datapath.Hook{hook(datapath.Pre, "a", nil)}, datapath.Options{})
	d.fill(t, func(datapath.SlotInfo) asm.Instructions { return allowIfCleared })
	inCgroup(t, ingress.attach, d.program)

	s := newSender(t)
	require.NoError(t, unix.SetNonblock(s.to, true)) // a drop on ingress is silent
	rig.Await(t, "the hook allows a datagram", func() bool { return s.send() == nil })
}

// packetChangers returns code that the kernel treats as changing packets, and that proceeds.
func packetChangers(t *testing.T, k kind) map[string]asm.Instructions {
	t.Helper()
	programs, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1})
	require.NoError(t, err)
	t.Cleanup(func() { _ = programs.Close() })
	array, change := asm.LoadMapPtr(asm.R2, 0), asm.FnSkbPullData
	require.NoError(t, array.AssociateMap(programs))
	if k.program == ebpf.XDP {
		change = asm.FnXdpAdjustHead
	}
	return map[string]asm.Instructions{
		"a helper":    append(asm.Instructions{asm.Mov.Imm(asm.R2, 0), change.Call()}, returning(-1)...),
		"a tail call": append(asm.Instructions{array, asm.Mov.Imm(asm.R3, 0), asm.FnTailCall.Call()}, returning(-1)...),
	}
}

func checkPacketChanger(t *testing.T, k kind, code asm.Instructions) {
	t.Helper()
	d := loadDispatcher(t, k.spec(returning(k.pass)),
		[]datapath.Hook{hook(datapath.Pre, "a", nil), hook(datapath.Pre, "b", nil)}, datapath.Options{})
	d.fill(t, func(datapath.SlotInfo) asm.Instructions { return slices.Clone(code) })
	assert.Equal(t, k.pass, k.run(t, d.program))

	s := d.plan.Slots()[0]
	plain := k.spec(asm.Instructions{
		btf.WithFuncMetadata(asm.Call.Label(s.Function).WithSymbol("main"),
			&btf.Func{Name: "main", Linkage: btf.GlobalFunc, Type: s.Proto}),
		asm.Return(),
		btf.WithFuncMetadata(asm.Mov.Imm(asm.R0, -1).WithSymbol(s.Function),
			&btf.Func{Name: s.Function, Linkage: btf.GlobalFunc, Type: s.Proto}),
		asm.Return(),
	})
	ext, err := ebpf.NewProgram(extension(datapathtest.Load(t, plain).Programs["entry"], s, slices.Clone(code)))
	if !testenv.Before(6, 12) {
		require.ErrorContains(t, err, "changes packet data")
		return
	}
	require.NoError(t, err)
	require.NoError(t, ext.Close())
}

// A program in a PROG_ARRAY cannot have filled slots, so the builder refuses slots in such programs.
// Kernels report this from 6.12 on (d6083f040d5d in 6.13, and 6.12.y); 6.1.176 does not.
func TestGuestSlotsAndProgArrays(t *testing.T) {
	testenv.InGuest(t)
	hooks := []datapath.Hook{hook(datapath.Pre, "a", nil)}
	array := &ebpf.MapSpec{Name: "progs", Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 2}

	if !testenv.Before(6, 12) {
		checkProgArrayExclusion(t, hooks, array)
	}
	spec := program(ebpf.SchedCLS, 0, 0)
	array.Contents = []ebpf.MapKV{{Key: uint32(0), Value: "entry"}}
	spec.Maps = map[string]*ebpf.MapSpec{"progs": array}
	_, err := datapath.NewPlan(spec, hooks, datapath.Options{Features: datapath.Features{Freplace: true}})
	require.ErrorContains(t, err, `the map "progs" holds for tail calls`)
}

func checkProgArrayExclusion(t *testing.T, hooks []datapath.Hook, array *ebpf.MapSpec) {
	t.Helper()
	filled := loadDispatcher(t, program(ebpf.SchedCLS, 0, 0), hooks, datapath.Options{})
	filled.fill(t, func(datapath.SlotInfo) asm.Instructions { return returning(-1) })
	programs, err := ebpf.NewMap(array)
	require.NoError(t, err)
	defer programs.Close()
	require.ErrorIs(t, programs.Put(uint32(0), filled.program), unix.EBUSY, "a member whose slot is filled")

	member := loadDispatcher(t, program(ebpf.SchedCLS, 0, 0), hooks, datapath.Options{})
	require.NoError(t, programs.Put(uint32(1), member.program), "a member whose slot is empty")
	s := member.plan.Slots()[0]
	ext, err := ebpf.NewProgram(extension(member.program, s, returning(-1)))
	require.NoError(t, err)
	defer ext.Close()
	_, err = ebpflink.AttachFreplace(member.program, s.Function, ext)
	require.ErrorIs(t, err, unix.EBUSY, "the slot of a member")
}
