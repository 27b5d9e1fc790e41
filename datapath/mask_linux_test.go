package datapath_test

import (
	"math"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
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

// greedy makes some hooks overwrite the top of their stack and all saved registers.
func greedy(rng *rand.Rand, hooks []datapath.Hook) []datapath.Hook {
	for _, h := range hooks {
		var code asm.Instructions
		for i := range rng.IntN(5) {
			r := asm.R6 + asm.Register(i)
			code = append(code, asm.Mov.Imm(r, -1), asm.StoreMem(asm.RFP, int16(-8*(i+1)), r, asm.DWord))
		}
		p := h.Collection.Programs[h.Program]
		p.Instructions = append(code, p.Instructions...)
	}
	return hooks
}

// withRandomMask sets a mask for the loopback interface, on which test runs take place, and returns the
// chain that results.
func (c chain) withRandomMask(t *testing.T, rng *rand.Rand, plan *datapath.Plan, loaded *ebpf.Collection) chain {
	t.Helper()
	c.links = slices.Clone(c.links)
	var runs []string
	for i := range c.links {
		c.links[i].masked = rng.IntN(2) == 0
		if !c.links[i].masked {
			runs = append(runs, "test/"+c.links[i].name)
		}
	}
	require.NoError(t, masksOf(t, plan, loaded).Set(loopback, runs...))
	return c
}

func masksOf(t testing.TB, plan *datapath.Plan, loaded *ebpf.Collection) *datapath.Masks {
	t.Helper()
	masks, err := plan.Masks("entry", loaded.Maps)
	require.NoError(t, err)
	return masks
}

// A shared dispatcher behaves like a dispatcher with only the hooks of the mask.
func TestMasksKeepTheRules(t *testing.T) {
	testenv.BPF(t)
	trace := datapathtest.NewTrace(t)
	for seed := range rounds(t, 8, 60) {
		rng := rand.New(rand.NewPCG(uint64(seed), 10))
		k := runnable()[seed%4]
		c := chain{kind: k, original: k.other, links: randomLinks(rng, k)}
		if seed%3 == 0 { // the original stays in place
			c.links = slices.DeleteFunc(c.links, func(l link) bool { return l.kind != datapath.Pre })
		}
		o := datapath.Options{Shared: "entry", Counters: rng.IntN(2) == 0, CallOriginal: rng.IntN(4) == 0}
		plan, loaded := planAndLoad(t, c.entry(trace), greedy(rng, c.hooks(trace, datapath.Composition(rng.IntN(3)))), o)
		c.compare(t, trace, loaded.Programs["entry"])
		for range 4 {
			c.withRandomMask(t, rng, plan, loaded).compare(t, trace, loaded.Programs["entry"])
		}
	}
}

// numbered returns pre hooks that record their numbers.
func numbered(k kind, trace *datapathtest.Trace, n int) (hooks []datapath.Hook) {
	for i := range n {
		hooks = append(hooks, hook(datapath.Pre, strconv.Itoa(i), k.spec(append(trace.Record(int32(i)), returning(-1)...))))
	}
	return hooks
}

func TestMasksHave64Hooks(t *testing.T) {
	testenv.BPF(t)
	trace := datapathtest.NewTrace(t)
	plan, loaded := planAndLoad(t, tcKind().spec(returning(0)), numbered(tcKind(), trace, 65),
		datapath.Options{Shared: "entry", WithoutRefused: true})
	require.Len(t, plan.Refused(), 1)
	require.ErrorContains(t, plan.Refused()[0], "has 65 hooks, but a mask supports only 64")
	for i := range 64 {
		require.NoError(t, masksOf(t, plan, loaded).Set(loopback, "acme/"+strconv.Itoa(i)))
		onPacket(t, loaded.Programs["entry"])
		require.Equal(t, []int32{int32(i)}, trace.Take(t))
	}
}

// inQuietNamespace runs f in a new network namespace, in which the kernel does not send packets of its own.
func inQuietNamespace(t testing.TB, f func(conn *nl.Conn)) {
	t.Helper()
	testenv.BPF(t)
	h := rig.NewHost(t)
	defer h.Close()
	h.Sysctl("net/ipv6/conf/default/disable_ipv6", "1")
	h.In(func() error {
		f(h.Conn)
		return nil
	})
}

// vethAt makes a veth pair with one end at an index, and returns the index of the other end, which can send at once.
func vethAt(t testing.TB, conn *nl.Conn, index int) (peer int) {
	t.Helper()
	attrs := netlink.NewLinkAttrs()
	attrs.Name, attrs.Index, attrs.Flags = "v"+strconv.Itoa(index), index, net.FlagUp
	// a netlink.Veth would get any index
	require.NoError(t, conn.AddLink(&netlink.GenericLink{LinkAttrs: attrs, LinkType: "veth"}))
	end, err := conn.Link(attrs.Name)
	require.NoError(t, err)
	other, err := conn.LinkByIndex(end.Attrs().ParentIndex)
	require.NoError(t, err)
	require.NoError(t, conn.SetUp(other))
	return other.Attrs().Index
}

// onIngress attaches a program to an interface: as its XDP program, or at the end of its TCX list.
func onIngress(t testing.TB, index int, p *ebpf.Program) (l ebpflink.Link) {
	t.Helper()
	var err error
	if p.Type() == ebpf.XDP {
		l, err = ebpflink.AttachXDP(ebpflink.XDPOptions{Interface: index, Program: p})
	} else {
		l, err = ebpflink.AttachTCX(ebpflink.TCXOptions{Interface: index, Attach: ebpf.AttachTCXIngress, Program: p})
	}
	require.NoError(t, err)
	return l
}

// One program is attached to interfaces with low and high indexes, and runs another hook on each.
func TestSharedDispatcherOnInterfaces(t *testing.T) {
	needAttachType(t, ebpf.AttachTCXIngress)
	for _, k := range []kind{runnable()[1], tcKind()} {
		inQuietNamespace(t, func(conn *nl.Conn) {
			indexes := []int{16383, 16384, 1 << 30}
			trace, sender := datapathtest.NewTrace(t), socket(t, unix.AF_PACKET, unix.SOCK_RAW)
			plan, loaded := planAndLoad(t, k.spec(returning(k.stop)), numbered(k, trace, len(indexes)),
				datapath.Options{Shared: "entry"})
			masks := masksOf(t, plan, loaded)
			for i, index := range indexes {
				require.NoError(t, masks.Set(index, "acme/"+strconv.Itoa(i)))
			}
			for i, index := range indexes {
				to := &unix.SockaddrLinklayer{Ifindex: vethAt(t, conn, index)}
				defer onIngress(t, index, loaded.Programs["entry"]).Close()
				require.NoError(t, unix.Sendto(sender, somePacket(), 0, to))
				assert.Equal(t, []int32{int32(i)}, trace.Wait(t, 1), "%s at %d", k.name, index)
				require.NoError(t, masks.Delete(index))
				require.NoError(t, unix.Sendto(sender, somePacket(), 0, to))
				assert.Equal(t, []int32{0, 1, 2}, trace.Wait(t, 3), "%s at %d without a mask", k.name, index)
			}
		})
	}
}

func TestMasksAreSetAndRead(t *testing.T) {
	testenv.BPF(t)
	hooks := numbered(tcKind(), datapathtest.NewTrace(t), 3)
	hooks[2].Owner = "zeta"
	plan, loaded := planAndLoad(t, tcKind().spec(returning(0)), hooks, datapath.Options{Shared: "entry"})
	masks := masksOf(t, plan, loaded)
	for _, index := range []int{1, math.MaxInt32} {
		runs := func(want ...string) {
			t.Helper()
			got, err := masks.Hooks(index)
			require.NoError(t, err)
			assert.Equal(t, want, got)
		}
		require.NoError(t, masks.Delete(index), "an absent mask")
		runs("acme/0", "acme/1", "zeta/2")
		require.NoError(t, masks.Set(index, "acme"))
		runs("acme/0", "acme/1")
		require.ErrorContains(t, masks.Set(index, "zeta", "acme/2"), `does not have the hook "acme/2"`)
		runs("acme/0", "acme/1")
		require.NoError(t, masks.Set(index))
		runs()
	}
	assert.ErrorContains(t, masks.Set(0), "0 is not the index of an interface")
	_, err := plan.Masks("other", loaded.Maps)
	assert.ErrorContains(t, err, "Options.Shared")
	_, err = plan.Masks("entry", nil)
	assert.ErrorContains(t, err, "pass the maps of the collection that this plan built")
	_, err = datapath.NewPlan(egress().spec(returning(1)), nil, datapath.Options{Shared: "entry"})
	assert.ErrorContains(t, err, "is of type CGroupSKB, and Shared is for the types")
}

// Maps that are kept by name select the same hooks in another order, and do not fit another set of hooks.
func TestMasksInTheNextPlan(t *testing.T) {
	testenv.BPF(t)
	trace := datapathtest.NewTrace(t)
	spec, hooks, o := tcKind().spec(returning(0)), numbered(tcKind(), trace, 3), datapath.Options{Shared: "entry"}
	plan, loaded := planAndLoad(t, spec, hooks, o)
	require.NoError(t, masksOf(t, plan, loaded).Set(loopback, "acme/0", "acme/1"))

	hooks[0].Priority = 1
	plan = mustPlan(t, spec, hooks, o)
	next, err := ebpf.NewCollectionWithOptions(plan.Build(), ebpf.CollectionOptions{MapReplacements: loaded.Maps})
	require.NoError(t, err)
	defer next.Close()
	onPacket(t, next.Programs["entry"])
	assert.Equal(t, []int32{1, 0}, trace.Take(t))

	_, other := planAndLoad(t, spec, hooks[1:], o)
	for name := range loaded.Maps {
		assert.NotContains(t, other.Maps, name)
	}
}
