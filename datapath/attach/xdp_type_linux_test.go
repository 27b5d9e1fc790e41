package attach_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/datapathtest"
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

// chainingFirewall returns an XDP firewall whose maps are pinned by name. With chains, it first tries a tail call.
func chainingFirewall(attachType ebpf.AttachType, flags uint32, chains bool) *ebpf.CollectionSpec {
	spec := firewall(xdp)
	p := spec.Programs["xdp"]
	p.AttachType, p.Flags = attachType, flags
	if chains {
		p.Instructions = slices.Concat(
			asm.Instructions{asm.Mov.Reg(asm.R6, asm.R1)}, jump("next"),
			asm.Instructions{asm.Mov.Reg(asm.R1, asm.R6)}, p.Instructions)
		spec.Maps["next"] = &ebpf.MapSpec{Name: "next", Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1}
	}

	for _, m := range spec.Maps {
		m.Pinning = ebpf.PinByName
	}
	return spec
}

// A PROG_ARRAY also keeps the attach type of its first program, and a pinned one outlives a failed attempt.
func TestXDPTypeWithPinnedMaps(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		chained, chains bool // the old and the new release
		flags           uint32
	}{
		"no array":  {},
		"old array": {chained: true, chains: true},
		"new array": {chains: true},
		"frags":     {chained: true, chains: true, flags: unix.BPF_F_XDP_HAS_FRAGS},
	} {
		for theirs, ours := range map[ebpf.AttachType]ebpf.AttachType{
			ebpf.AttachNone: ebpf.AttachXDP, ebpf.AttachXDP: ebpf.AttachNone,
		} {
			t.Run(fmt.Sprint(name, " from ", theirs), func(t *testing.T) {
				w := newWire(t)
				startOldRelease(t, w, xdp, chainingFirewall(theirs, c.flags, c.chained))
				a, f := w.open(t, "a"), w.trickle(t, xdp)
				plan, o := bare(t, chainingFirewall(ours, c.flags, c.chains)), pinsIn(filepath.Dir(w.Root))
				apply := func(points attach.Points) { requireRuns(t, a, must(a.ApplyWith(plan, points, o))(t), points) }

				apply(w.takeOver(t, xdp))
				apply(w.points(xdp))

				require.NoError(t, errors.Join(a.Close(), os.RemoveAll(w.Root))) // the old release's pin keeps the link
				a = w.open(t, "a")
				apply(w.points(xdp))
				f.check(t)
				f.stop()

				require.NoError(t, a.Remove(w.point(xdp)))
				apply(w.points(xdp))
			})
		}
	}
}

func TestPinnedArrayBelowAnotherBPFFS(t *testing.T) {
	t.Parallel()
	w := newWire(t)
	a, mount := w.open(t, "a"), filepath.Dir(w.Root)
	g := must(a.ApplyWith(bare(t, chainingFirewall(ebpf.AttachNone, 0, true)), w.points(xdp), pinsIn(mount)))(t)
	next := datapathtest.Load(t, foreignGuard(xdp)).Programs["foreign"]
	require.NoError(t, errors.Join(g.Collection.Maps["next"].Put(uint32(0), next), a.Close()))
	require.NoError(t, unix.Mount("bpf", mount, "bpf", 0, ""))
	t.Cleanup(func() { require.NoError(t, unix.Unmount(mount, unix.MNT_DETACH)) })

	a, f := w.open(t, "a"), w.trickle(t, xdp)
	g = must(a.ApplyWith(bare(t, chainingFirewall(ebpf.AttachXDP, 0, true)), w.points(xdp), pinsIn(mount)))(t)
	requireRuns(t, a, g, w.points(xdp))
	f.check(t) // the firewall has no rule, so the guard is the program in the array
	require.FileExists(t, mount+"/next")
}
