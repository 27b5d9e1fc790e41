package attach_test

import (
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/advice"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

// place returns a point in the list of TCX or netkit.
func (p paths) place(k kind, before, after string) attach.Point {
	if k == netkit {
		return attach.Netkit{Interface: p.Index, NetNS: p.NetNS, Peer: true, Before: before, After: after}
	}
	return attach.TCX{Interface: p.Index, NetNS: p.NetNS, Before: before, After: after}
}

// neighbor attaches a TC program of another attachment.
func neighbor(t *testing.T, point attach.Point, name string) *attach.Attachment {
	t.Helper()
	a := temporary(t)
	must(a.Apply(bare(t, single(ebpf.SchedCLS, name, exit(-1))), attach.Points{point: name}))(t)
	return a
}

func TestAnchors(t *testing.T) { t.Parallel(); checkAnchors(t, newWire(t, tcx), tcx) }

func checkAnchors(t *testing.T, w *wire, k kind) {
	const long = "cil_from_netdev_and_more"
	neighbor(t, w.point(k), long)
	neighbor(t, w.point(k), "last")
	neighbor(t, w.place(k, "", long), "after")
	a, plan, ours := w.open(t, "a"), guarded(t, k), k.String()
	points := attach.Points{w.place(k, long, ""): ours, w.place(k, "", ours): "extra"}
	must(a.Apply(plan, points))(t)
	f := w.trickle(t, k)
	neighbor(t, w.place(k, "*", ""), "first")
	must(a.Apply(plan, points))(t)
	assert.Equal(t, "first "+ours+" extra cil_from_netdev after last", names(t, w.point(k)))

	neighbor(t, w.place(k, "*", ""), long)
	requireRuns(t, a, must(a.Apply(plan, points))(t), points)
	assert.Equal(t, ours+" cil_from_netdev first extra cil_from_netdev after last", names(t, w.point(k)),
		"the program overtakes a new anchor")

	must(a.Apply(plan, attach.Points{w.place(k, "", "*"): ours}))(t)
	assert.ErrorContains(t, a.Add(w.point(k), ours), "another position")
	assert.ErrorContains(t, a.Add(w.place(k, "gone", ""), "extra"),
		`cannot find the program "gone" to run next to: attach it first, or use one of [cil_from_netdev first `)
	assert.Equal(t, "cil_from_netdev first cil_from_netdev after last "+ours, names(t, w.point(k)))
	assert.Len(t, must(a.Status())(t).Points, 1)
	f.check(t)
}

// A program gets its place even while its anchor is replaced and other programs come and go.
func TestAnchorsWhileOthersChange(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	other, a, spec := neighbor(t, w.point(tcx), "anchor"), w.open(t, "a"), single(ebpf.SchedCLS, "anchor", exit(-1))
	spec.Programs["other"] = program(ebpf.SchedCLS, "other", exit(-1))
	plan, rounds := bare(t, spec), 3
	if testenv.Everything(t) {
		rounds = testenv.Scale(t, 50)
	}
	must(a.Apply(guarded(t), attach.Points{}))(t)
	var done atomic.Bool
	var running sync.WaitGroup
	defer running.Wait()
	defer done.Store(true)
	running.Go(func() {
		for before := w.place(tcx, "anchor", ""); !done.Load(); {
			err := failure(other.Apply(plan, nil))
			if err == nil {
				err = other.Add(before, "other")
			}
			if err == nil {
				err = other.Remove(before)
			}
			assert.NoError(t, err)
		}
	})
	for range rounds {
		require.NoError(t, a.Add(w.place(tcx, "", "anchor"), "extra"))
		assert.Regexp(t, "anchor extra$", names(t, w.point(tcx)))
		require.NoError(t, a.Remove(w.place(tcx, "", "anchor")))
	}
}

// checkTakeover replaces a foreign program that has the same guard, so that a gap would show.
func checkTakeover(t *testing.T, w *wire, k kind, foreign *ebpf.Program, exclusive bool, restored func()) {
	a, plan, id, f := w.open(t, "a"), guarded(t, k), idOf(t, foreign), w.trickle(t, k)
	if _, err := a.Apply(plan, attach.Points{w.takeover(k, id-1): k.String()}); exclusive {
		require.ErrorIs(t, err, attach.ErrTaken)
		require.ErrorIs(t, err, advice.Takeover(id))
	} else {
		require.NoError(t, err)
		require.Equal(t, "foreign "+k.String(), names(t, w.point(k)))
	}
	require.NoError(t, a.Detach())
	err := failure(a.Apply(plan, w.failing(attach.Points{w.takeover(k, id): k.String()})))
	if must(attach.Probe())(t).TCX == nil {
		require.ErrorContains(t, err, `"absent"`)
	} else { // the failing point is a TCX one
		require.ErrorIs(t, err, errors.ErrUnsupported)
	}
	require.Equal(t, []attach.Program{{ID: id, Name: "foreign"}}, must(attach.Programs(w.point(k)))(t))
	restored()

	must(a.Apply(plan, attach.Points{w.takeover(k, id): k.String()}))(t)
	require.Equal(t, k.String(), names(t, w.point(k)))
	require.NoError(t, a.Close())
	a = w.open(t, "a")
	requireRuns(t, a, must(a.Apply(plan, w.points(k)))(t), w.points(k))
	f.check(t)
	require.NoError(t, a.Detach())
	require.Empty(t, names(t, w.point(k)))
}

func foreignGuard(k kind) *ebpf.CollectionSpec {
	return single(k.verdicts().typ, "foreign", k.guard(k.verdicts().pass))
}

func takeOverAttachment(t *testing.T, w *wire, k kind) {
	other := temporary(t)
	points := attach.Points{w.point(k): "foreign"}
	g := must(other.Apply(bare(t, foreignGuard(k)), points))(t)
	checkTakeover(t, w, k, g.Collection.Programs["foreign"], k != tcx && k != netkit && k != cgroup, func() {
		requireRuns(t, other, g, points)
	})
}

func TestTakeover(t *testing.T) { t.Parallel(); eachKind(t, someKinds(t), takeOverAttachment) }

func TestTakeoverWithoutLink(t *testing.T) {
	t.Parallel()
	eachKind(t, []kind{tcx, clsact, xdp, genericXDP, cgroup}, func(t *testing.T, w *wire, k kind) {
		foreign, pin := datapathtest.Load(t, foreignGuard(k)).Programs["foreign"], w.Root+"-foreign"
		require.NoError(t, foreign.Pin(pin))
		switch k {
		case tcx:
			require.NoError(t, w.near.Do(func() error {
				return link.RawAttachProgram(link.RawAttachProgramOptions{
					Target: w.Index, Program: foreign, Attach: ebpf.AttachTCXIngress,
				})
			}))
			checkTakeover(t, w, k, foreign, false, func() {})
		case cgroup:
			dir := must(os.Open(w.Cgroup))(t)
			defer dir.Close()
			for _, mode := range []uint32{0, unix.BPF_F_ALLOW_OVERRIDE, unix.BPF_F_ALLOW_MULTI} {
				require.NoError(t, link.RawAttachProgram(link.RawAttachProgramOptions{
					Target: int(dir.Fd()), Program: foreign, Attach: ebpf.AttachCGroupInetEgress, Flags: mode,
				}))
				t.Run(fmt.Sprint(mode), func(t *testing.T) {
					checkTakeover(t, w, k, foreign, mode != unix.BPF_F_ALLOW_MULTI, func() {})
				})
			}
		default:
			command, show := "ip link set eth0 xdp", "ip link show eth0"
			if k == genericXDP {
				command += "generic"
			}
			if k == clsact {
				command, show = "tc qdisc add dev eth0 clsact; tc filter add dev eth0 ingress prio 1 handle 1 bpf da",
					"tc filter show dev eth0 ingress"
			}
			before := run(t, w.near, command+" pinned "+pin+"; "+show)
			checkTakeover(t, w, k, foreign, true, func() { assert.Equal(t, before, run(t, w.near, show)) })
		}
	})
}

// If another tool takes our place, its program is reported, and neither replaced nor detached.
func TestDisplaced(t *testing.T) {
	t.Parallel()
	eachKind(t, someKinds(t), func(t *testing.T, w *wire, k kind) {
		a, plan := w.open(t, "a"), guarded(t, k)
		ours := idOf(t, must(a.Apply(plan, w.points(k)))(t).Collection.Programs[k.String()])
		must(temporary(t).Apply(bare(t, foreignGuard(k)), attach.Points{w.takeover(k, ours): "foreign"}))(t)
		assert.ErrorIs(t, must(a.Status())(t).Points[0].Err, attach.ErrTaken)
		assert.ErrorIs(t, failure(a.Apply(plan, w.points(k))), attach.ErrTaken)
		assert.ErrorIs(t, failure(a.Apply(plan, nil)), attach.ErrTaken)
		require.NoError(t, a.Detach())
		assert.Equal(t, "foreign", names(t, w.point(k)))
	})
}

func TestClsactBesideOtherFilters(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	a, plan := w.open(t, "a"), guarded(t, clsact)
	at := func(egress bool, priority uint16, handle uint32) attach.Point {
		return attach.Clsact{Interface: w.Index, NetNS: w.NetNS, Egress: egress, Priority: priority, Handle: handle}
	}
	run(t, w.near, "tc qdisc add dev eth0 ingress")
	assert.ErrorIs(t, failure(a.Apply(plan, attach.Points{at(true, 1, 1): "clsact"})), advice.ReplaceQdisc)
	run(t, w.near, "tc qdisc del dev eth0 ingress")
	others := []attach.Point{at(false, 1, 7), at(false, 2, 1), at(true, 1, 1)}
	for _, point := range others {
		neighbor(t, point, "foreign")
	}
	g := must(a.Apply(plan, w.points(clsact)))(t)
	assert.True(t, w.guards(t, clsact))
	require.NoError(t, g.Collection.Programs["extra"].Pin(w.Root+"-pin"))
	run(t, w.near, "tc filter add dev eth0 ingress prio 3 protocol arp bpf da pinned "+w.Root+"-pin")
	assert.ErrorIs(t, a.Add(at(false, 3, 9), "extra"), advice.SetPriority)
	require.NoError(t, a.Remove(w.point(clsact)))
	assert.False(t, w.guards(t, clsact))
	for _, point := range others {
		assert.Equal(t, "foreign", names(t, point))
	}

	require.NoError(t, a.Add(w.point(clsact), "clsact"))
	run(t, w.near, "tc qdisc del dev eth0 clsact")
	assert.ErrorIs(t, must(a.Status())(t).Points[0].Err, attach.ErrGone)
	must(a.Apply(plan, w.points(clsact)))(t)
	f := w.trickle(t, clsact)
	must(a.Apply(plan, attach.Points{w.point(tcx): "clsact"}))(t) // a move to TCX does not have a gap
	assert.Empty(t, names(t, w.point(clsact)))
	f.check(t)
}

func TestXDPKeepsItsMode(t *testing.T) {
	t.Parallel()
	w := newWire(t)
	a := w.open(t, "a")
	must(a.Apply(guarded(t, genericXDP), w.points(genericXDP)))(t)
	requireRuns(t, a, must(a.Apply(guarded(t, xdp), w.points(xdp)))(t), w.points(xdp))
	assert.Contains(t, run(t, w.near, "ip link show eth0"), " xdpgeneric ")
	require.NoError(t, a.Remove(w.point(xdp)))
	require.NoError(t, a.Add(w.point(xdp), "xdp"))
	assert.Contains(t, run(t, w.near, "ip link show eth0"), " xdp ")
}

// If the kernel refuses an XDP program for the interface, the old program stays.
func TestXDPRefusals(t *testing.T) {
	t.Parallel()
	w := newWire(t)
	a, points := w.open(t, "a"), w.points(xdp)
	apply := func(flags, bound uint32, attachType ebpf.AttachType) error {
		spec := single(ebpf.XDP, "xdp", exit(2))
		p := spec.Programs["xdp"]
		p.Flags, p.Ifindex, p.AttachType = flags, bound, attachType
		return w.near.Do(func() error { return failure(a.Apply(bare(t, spec), points)) })
	}
	const frags, bound = unix.BPF_F_XDP_HAS_FRAGS, unix.BPF_F_XDP_HAS_FRAGS | unix.BPF_F_XDP_DEV_BOUND_ONLY
	require.NoError(t, apply(frags, 0, ebpf.AttachXDP))
	require.NoError(t, apply(0, 0, ebpf.AttachXDP))
	require.NoError(t, a.Detach())
	run(t, w.far, "ip link set eth1 mtu 9000")
	run(t, w.near, "ip link add other index 77 type veth")
	require.ErrorContains(t, apply(0, 0, ebpf.AttachXDP), "XDP.Generic")

	testenv.Since(t, 6, 3, "BPF_F_XDP_DEV_BOUND_ONLY")
	require.ErrorContains(t, apply(bound, 77, ebpf.AttachXDP), "bound to another device")
	require.NoError(t, apply(bound, uint32(w.Index), ebpf.AttachXDP))
	require.NoError(t, apply(frags, 0, ebpf.AttachXDP))
	g := a.Active()
	assert.ErrorContains(t, apply(0, 0, ebpf.AttachXDP), "XDP.Generic")
	assert.ErrorContains(t, apply(frags, 0, ebpf.AttachXDPDevMap), "attach type")
	assert.ErrorContains(t, apply(bound, 77, ebpf.AttachXDP), "bound to another device")
	requireRuns(t, a, g, points)
}

// The programs of a socket load balancer are attached and replaced as one, and their hooks decide real system calls.
func TestCgroupSocketPrograms(t *testing.T) {
	t.Parallel()
	w := newWire(t, cgroup)
	a, spec, points := w.open(t, "a"), single(ebpf.SchedCLS, "extra", exit(-1)), attach.Points{}
	for typ, attachTypes := range map[ebpf.ProgramType][]ebpf.AttachType{
		ebpf.CGroupSockAddr: {
			ebpf.AttachCGroupInet4Bind, ebpf.AttachCGroupInet6Bind, ebpf.AttachCGroupInet4Connect, ebpf.AttachCGroupInet6Connect,
			ebpf.AttachCGroupUDP4Sendmsg, ebpf.AttachCGroupUDP6Sendmsg, ebpf.AttachCGroupUDP4Recvmsg,
			ebpf.AttachCGroupUDP6Recvmsg, ebpf.AttachCgroupInet4GetPeername, ebpf.AttachCgroupInet6GetPeername,
		},
		ebpf.CGroupSock: {ebpf.AttachCGroupInet4PostBind, ebpf.AttachCGroupInet6PostBind, ebpf.AttachCgroupInetSockRelease},
		ebpf.SockOps:    {ebpf.AttachCGroupSockOps},
	} {
		for _, attachType := range attachTypes {
			name := fmt.Sprintf("type%d", attachType)
			spec.Programs[name] = program(typ, name, exit(1))
			spec.Programs[name].AttachType, points[attach.Cgroup{Path: w.Cgroup, Type: attachType}] = attachType, name
		}
	}
	connect := func() (err error) {
		require.NoError(t, must(w.sender.(syscall.Conn).SyscallConn())(t).Control(func(fd uintptr) {
			err = unix.Connect(int(fd), &unix.SockaddrInet4{Addr: [4]byte{192, 0, 2, 1}, Port: 9})
		}))
		return err
	}
	connect4 := points[attach.Cgroup{Path: w.Cgroup, Type: ebpf.AttachCGroupInet4Connect}]
	deny := datapath.Hook{
		Owner: "o", Name: "deny", Entrypoint: connect4, Kind: datapath.Pre,
		Collection: single(0, "deny", exit(0)), Program: "deny",
	}
	must(a.Apply(must(datapath.NewPlan(spec, []datapath.Hook{deny}, datapath.Options{}))(t), points))(t)
	require.ErrorIs(t, connect(), unix.EPERM)
	requireRuns(t, a, must(a.Apply(bare(t, spec), nil))(t), points)
	require.NoError(t, connect())
	points[attach.Cgroup{Path: w.Cgroup, Type: ebpf.AttachCGroupInet6Connect}] = connect4
	assert.ErrorContains(t, failure(a.Apply(bare(t, spec), points)), "attach type CGroupInet4Connect")
}

func TestSameIndexInTwoNamespaces(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w, v := newWire(t), newWire(t)
	require.Equal(t, w.Index, v.Index)
	a := w.open(t, "a")
	for _, k := range []kind{tcx, clsact, xdp} {
		points := attach.Points{w.point(k): k.String(), v.point(k): k.String()}
		must(a.Apply(guarded(t, k), points))(t)
		requireRuns(t, a, must(a.Apply(guarded(t, k), nil))(t), points)
		require.NoError(t, w.near.Do(func() error { return a.Remove(paths{Index: w.Index}.point(k)) }))
		assert.False(t, w.guards(t, k), k)
		assert.True(t, v.guards(t, k), k)
	}
}

// A namespace keeps its points when its path changes, as /proc/PID/ns/net does with a restart.
func TestNamespaceWithNewPath(t *testing.T) {
	t.Parallel()
	w := newWire(t)
	a, plan, early := w.open(t, "a"), guarded(t, clsact), w.paths
	early.NetNS += "-early"
	require.NoError(t, os.Symlink(w.NetNS, early.NetNS))
	g := must(a.Apply(plan, early.points(clsact)))(t)
	require.NoError(t, os.Remove(early.NetNS))
	require.Error(t, failure(a.Apply(plan, w.failing(w.points(clsact)))))
	assert.Equal(t, idOf(t, g.Collection.Programs["clsact"]), must(attach.Programs(w.point(clsact)))(t)[0].ID)
	requireRuns(t, a, must(a.Apply(plan, w.points(clsact)))(t), w.points(clsact))
}

// A link follows its interface to another namespace. A new interface with the old index gets a link of its own.
func TestInterfaceMoves(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	a, plan := w.open(t, "a"), guarded(t, tcx, xdp)
	must(a.Apply(plan, w.points(tcx, xdp)))(t)
	run(t, w.near, fmt.Sprintf("ip link set eth0 netns %s; ip link add new index %d type veth", w.far.Path(), w.Index))
	requireRuns(t, a, must(a.Apply(plan, w.points(tcx, xdp)))(t), w.points(tcx, xdp))
	assert.NotContains(t, run(t, w.far, "ip link show eth0"), "xdp")
}

// checkGone removes the objects of some points. The points are reported, skipped or refused, and can be forgotten.
func checkGone(t *testing.T, w *wire, remove func(), kinds ...kind) {
	a, plan := w.open(t, "a"), guarded(t, kinds...)
	must(a.Apply(plan, w.points(kinds...)))(t)
	require.NoError(t, errors.Join(a.Close(), w.sender.Close(), w.receiver.Close()))
	remove()
	a = w.open(t, "a")
	for i, k := range kinds {
		require.Eventually(t, func() bool { // the kernel removes namespaces and cgroups later
			status, err := a.Status()
			return err == nil && errors.Is(status.Points[i].Err, attach.ErrGone)
		}, time.Minute, 10*time.Millisecond)
		var failed *attach.PointError
		require.ErrorAs(t, failure(a.Apply(plan, w.points(k))), &failed)
		assert.Equal(t, w.point(k), failed.Point)
		assert.ErrorIs(t, failed, attach.ErrGone)
	}
	require.NoError(t, a.Remove(w.point(kinds[0])))
	assert.Len(t, must(a.Status())(t).Points, len(kinds)-1)
	requireRuns(t, a, must(a.Apply(plan, nil))(t), nil)
	assert.Empty(t, files(t, w.Root+"/a/links"))
}

func TestPointsGo(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t)
	checkGone(t, w, func() { run(t, w.near, "ip link delete eth0") }, tcx, clsact, xdp)
	w = newWire(t)
	checkGone(t, w, func() { removeNamespace(t, w.near) }, xdp, tcx, clsact)
	w = newWire(t)
	checkGone(t, w, func() { // a new namespace has the old path
		removeNamespace(t, w.near)
		must(netns.Create(w.NetNS))(t).Close()
	}, clsact, tcx)
	w = newWire(t, cgroup, tailCall)
	checkGone(t, w, func() { require.NoError(t, errors.Join(os.Remove(w.Cgroup), os.Remove(w.Array))) }, cgroup, tailCall)
}

func TestLinkDetachedByAnotherTool(t *testing.T) {
	t.Parallel()
	w := newWire(t)
	a := w.open(t, "a")
	g := must(a.Apply(guarded(t, xdp), w.points(xdp)))(t)
	l := must(link.LoadPinnedLink(w.Root+"/a/links/"+files(t, w.Root+"/a/links")[0], nil))(t)
	require.NoError(t, errors.Join(l.Detach(), l.Close()))
	assert.ErrorIs(t, must(a.Status())(t).Points[0].Err, attach.ErrGone)
	require.NoError(t, a.Add(w.point(xdp), "xdp"))
	requireRuns(t, a, g, w.points(xdp))
}

func TestBadPoints(t *testing.T) {
	needTCX(t)
	t.Parallel()
	w := newWire(t, tailCall)
	a, plan := w.open(t, "a"), guarded(t, tcx, xdp)
	active, g := must(a.Apply(plan, w.points(tcx)))(t), must(a.Load(plan, attach.LoadOptions{}))(t)
	for want, points := range map[string]attach.Points{
		"<nil> is not a hook point":       {nil: "tcx"},
		"*attach.TCX is not a hook point": {&attach.TCX{}: "tcx"},
		"Interface is 0":                  {attach.XDP{NetNS: w.NetNS}: "xdp"},
		"the interface does not exist":    {attach.TCX{Interface: 4711, NetNS: w.NetNS}: "tcx"},
		"set one of them":                 {w.place(tcx, "a", "b"): "tcx"},
		"use one of [extra tcx xdp]":      {w.point(tcx): "other"},
		"has the type XDP":                {w.point(clsact): "xdp"},
		"has the type SchedCLS":           {w.point(xdp): "tcx"},
		"the same hook point as XDP":      {w.point(xdp): "xdp", w.point(genericXDP): "xdp"},
		"Path is empty":                   {attach.Cgroup{}: "tcx"},
		"not in a cgroup2 file system":    {attach.Cgroup{Path: w.Root}: "tcx"},
		"Type XDP for cgroups":            {attach.Cgroup{Path: newCgroup(t), Type: ebpf.AttachXDP}: "xdp"},
		"absolute path":                   {attach.TailCall{Array: "array"}: "tcx"},
		"only 2 entries":                  {attach.TailCall{Array: w.Array, Index: 2}: "tcx"},
		"set Array to a PROG_ARRAY":       {attach.TailCall{Array: w.Root + "/a/1-active/manifest"}: "tcx"},
		"the array's other users":         {w.point(tailCall): "xdp"},
	} {
		assert.ErrorContains(t, g.Activate(points), want)
		requireRuns(t, a, active, w.points(tcx))
	}
	require.NoError(t, g.Activate(nil))
	requireRuns(t, a, g, w.points(tcx))
}
