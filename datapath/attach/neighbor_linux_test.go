package attach_test

import (
	"fmt"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/datapathtest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func ahead(t *testing.T, point attach.Point, name string) (names []string) {
	for _, p := range must(attach.Ahead(point, name))(t) {
		names = append(names, p.Name)
	}
	return names
}

// A datapath plugin of Cilium renames the first function of a program, but not the program.
func TestAnchorWithAnotherFirstFunction(t *testing.T) {
	t.Parallel()
	w := newWire(t, tcx)
	const theirs, function = "cil_from_netdev", "__cil_from_netdev__"
	code := exit(-1)
	code[0] = btf.WithFuncMetadata(code[0], &btf.Func{Name: function, Linkage: btf.GlobalFunc, Type: &btf.FuncProto{
		Return: &btf.Int{Name: "int", Size: 4, Encoding: btf.Signed},
		Params: []btf.FuncParam{{Name: "ctx", Type: &btf.Pointer{Target: &btf.Struct{Name: "__sk_buff"}}}},
	}})
	plan, other, a := bare(t, single(ebpf.SchedCLS, theirs, code)), temporary(t), w.open(t, "a")
	must(other.Apply(plan, attach.Points{w.point(tcx): theirs}))(t)
	points := attach.Points{w.place(tcx, theirs, ""): "tcx", w.place(tcx, "", function): "extra"}
	must(a.Apply(guarded(t, tcx), points))(t)
	assert.Equal(t, "tcx "+theirs+" extra", names(t, w.point(tcx)))
	assert.Equal(t, []string{"tcx", theirs}, ahead(t, w.point(tcx), "extra"))

	must(other.Apply(plan, attach.Points{w.place(tcx, "*", ""): theirs}))(t)
	assert.Equal(t, []string{theirs}, ahead(t, w.point(tcx), "tcx"))
	must(a.Apply(guarded(t, tcx), points))(t)
	assert.Empty(t, ahead(t, w.point(tcx), "tcx"), "the program overtakes its anchor again")
	assert.Empty(t, ahead(t, w.point(tcx), "absent"))
}

// The filters of other chains have the same priority and handle, or are of another kind.
func TestClsactBesideOtherChains(t *testing.T) {
	t.Parallel()
	w := newWire(t)
	pin := w.Root + "-foreign"
	require.NoError(t, datapathtest.Load(t, single(ebpf.SchedCLS, "foreign", exit(-1))).Programs["foreign"].Pin(pin))
	const add = "; tc filter add dev eth0 ingress "
	before := run(t, w.near, "tc qdisc add dev eth0 clsact"+add+"chain 5 prio 9 handle 1 bpf da pinned "+pin+
		add+"chain 6 prio 9 protocol arp bpf da pinned "+pin+"; tc filter show dev eth0 ingress")
	a, point := w.open(t, "a"), attach.Clsact{Interface: w.Index, NetNS: w.NetNS, Priority: 9}
	points := attach.Points{point: "clsact"}
	for range 2 {
		requireRuns(t, a, must(a.Apply(guarded(t, clsact), points))(t), points)
	}
	assert.True(t, w.guards(t, clsact))
	assert.Empty(t, ahead(t, point, "clsact"))
	require.NoError(t, a.Detach())
	assert.Equal(t, before, run(t, w.near, "tc filter show dev eth0 ingress"))

	must(a.Apply(guarded(t, clsact), points))(t)
	run(t, w.near, "tc filter add dev eth0 ingress prio 10 bpf da pinned "+pin+add+"prio 2 bpf da pinned "+pin+
		add+"prio 1 u32 match u32 0 0")
	want := []string{"u32", "foreign"}
	if !testenv.Before(6, 6) {
		neighbor(t, w.point(tcx), "listed")
		want = append([]string{"listed"}, want...)
	}
	assert.Equal(t, want, ahead(t, point, "clsact"))
	assert.Empty(t, ahead(t, point, "absent"))
}

func TestPassAll(t *testing.T) {
	t.Parallel()
	w := newWire(t, tcx, cgroup)
	points := w.points(tcx, clsact, xdp)
	for attachType := range ebpf.AttachCgroupUnixConnect { // the later ones need Linux 6.7
		point := attach.Cgroup{Path: w.Cgroup, Type: attachType}
		if failure(attach.PassAll(attach.Points{point: "p"})) == nil {
			points[point] = fmt.Sprintf("type%d", attachType)
		}
	}
	require.Len(t, points, 3+19)
	a := w.open(t, "a")
	requireRuns(t, a, must(a.Apply(bare(t, must(attach.PassAll(points))(t)), points))(t), points)
	assert.False(t, w.guards(t, tcx))
	must(temporary(t).Apply(guarded(t, tcx), w.points(tcx)))(t)
	assert.True(t, w.guards(t, tcx), "a later program runs")
}
