package attach_test

import (
	"testing"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
)

// A link keeps the attach type of its first program, which depends on the version of cilium/ebpf.
func TestXDPLinkWithTheOtherAttachType(t *testing.T) {
	t.Parallel()
	w := newWire(t)
	plan := func(name string, attachType ebpf.AttachType) *datapath.Plan {
		spec := single(ebpf.XDP, name, append(jump("calls"), exit(2)...))
		spec.Programs["guard"] = program(ebpf.XDP, "guard", xdp.guard(2))
		spec.Maps = map[string]*ebpf.MapSpec{"calls": arrayOf("guard")}
		spec.Programs[name].AttachType, spec.Programs["guard"].AttachType = attachType, attachType
		return bare(t, spec)
	}
	for theirs, ours := range map[ebpf.AttachType]ebpf.AttachType{
		ebpf.AttachNone: ebpf.AttachXDP, ebpf.AttachXDP: ebpf.AttachNone,
	} {
		for _, inSteps := range []bool{false, true} {
			g := must(temporary(t).Apply(plan("foreign", theirs), attach.Points{w.point(xdp): "foreign"}))(t)
			points := attach.Points{w.takeover(xdp, idOf(t, g.Collection.Programs["foreign"])): "xdp"}
			a, f := w.open(t, "a"), w.trickle(t, xdp)
			if inSteps {
				require.ErrorContains(t, must(a.Load(plan("xdp", ours), attach.LoadOptions{}))(t).Activate(points), "Load again")
				require.Equal(t, "foreign", names(t, w.point(xdp)))
				require.NoError(t, must(a.Load(plan("xdp", ours), attach.LoadOptions{}))(t).Activate(points))
			} else {
				must(a.Apply(plan("xdp", ours), points))(t)
			}
			requireRuns(t, a, a.Active(), points)
			require.NoError(t, a.Close())
			a = w.open(t, "a")
			for _, attachType := range []ebpf.AttachType{ours, theirs} {
				requireRuns(t, a, must(a.Apply(plan("xdp", attachType), nil))(t), points)
			}
			f.check(t)
			require.NoError(t, a.Detach())
			require.NoError(t, a.Close())
		}
	}
}
