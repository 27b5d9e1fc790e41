package attach_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath/attach"
)

// These tests follow "Replace your own loader" in docs/sdk/add-an-ebpf-hook.md.

// firewall returns a program with the kind's name that guards only while its map "rules" holds a number other than 0.
func firewall(k kind) *ebpf.CollectionSpec {
	spec := single(k.verdicts().typ, k.String(), slices.Concat(asm.Instructions{
		asm.Mov.Reg(asm.R6, asm.R1),
		asm.LoadMapValue(asm.R0, 0, 0).WithReference("rules"), asm.LoadMem(asm.R0, asm.R0, 0, asm.Word),
		asm.JNE.Imm(asm.R0, 0, "guard"),
		asm.Mov.Imm(asm.R0, k.verdicts().pass), asm.Return(),
		asm.Mov.Reg(asm.R1, asm.R6).WithSymbol("guard"),
	}, k.guard(k.verdicts().pass)))
	spec.Maps = map[string]*ebpf.MapSpec{"rules": cell("rules")}
	return spec
}

func setRule(t testing.TB, c *ebpf.Collection) {
	t.Helper()
	require.NoError(t, c.Maps["rules"].Put(uint32(0), uint32(1)))
}

// pinsIn returns the options for maps that are pinned by name in a directory.
func pinsIn(dir string) attach.LoadOptions {
	return attach.LoadOptions{Collection: ebpf.CollectionOptions{Maps: ebpf.MapOptions{PinPath: dir}}}
}

// oldRelease is a firewall with a loader of its own.
type oldRelease struct {
	*ebpf.Collection
	program *ebpf.Program
	linkPin string
}

// startOldRelease attaches a firewall with a rule: as a filter for clsact, and otherwise with a pinned link.
func startOldRelease(t *testing.T, w *wire, k kind, spec *ebpf.CollectionSpec) *oldRelease {
	c := must(ebpf.NewCollectionWithOptions(spec, pinsIn(filepath.Dir(w.Root)).Collection))(t)
	t.Cleanup(c.Close)
	setRule(t, c)

	old := &oldRelease{Collection: c, program: c.Programs[k.String()], linkPin: w.Root + "-link"}
	if k == clsact {
		require.NoError(t, old.program.Pin(w.Root+"-program"))
		run(t, w.near, "tc qdisc add dev eth0 clsact")
		old.replace(t, w, k)
		return old
	}

	require.NoError(t, w.near.Do(func() (err error) {
		var l link.Link
		switch k {
		case tcx:
			l, err = link.AttachTCX(link.TCXOptions{Interface: w.Index, Program: old.program, Attach: ebpf.AttachTCXIngress})
		case cgroup:
			l, err = link.AttachCgroup(link.CgroupOptions{
				Path: w.Cgroup, Program: old.program, Attach: ebpf.AttachCGroupInetEgress,
			})
		default:
			l, err = link.AttachXDP(link.XDPOptions{Interface: w.Index, Program: old.program})
		}
		if err != nil {
			return err
		}
		defer l.Close()
		return l.Pin(old.linkPin)
	}))
	return old
}

// replace puts the old release's program in place of the one that runs.
func (old *oldRelease) replace(t *testing.T, w *wire, k kind) {
	if k == clsact {
		run(t, w.near, "tc filter replace dev eth0 ingress prio 1 handle 1 bpf da pinned "+w.Root+"-program")
		return
	}

	l := must(link.LoadPinnedLink(old.linkPin, nil))(t)
	defer l.Close()
	require.NoError(t, l.Update(old.program))
}

// takeLinks moves the pin of the link, if the attachment "a" has one, to where the old release looks for it.
func (old *oldRelease) takeLinks(t *testing.T, w *wire) {
	links := w.Root + "/a/links/"
	for _, pin := range files(t, links) {
		require.NoError(t, os.Rename(links+pin, old.linkPin))
	}
}

// requireDetaches checks that nothing keeps a program attached once the old release lets go of it.
func (old *oldRelease) requireDetaches(t *testing.T, w *wire, k kind) {
	if k == clsact {
		run(t, w.near, "tc filter del dev eth0 ingress prio 1 handle 1 bpf")
	} else {
		require.NoError(t, os.Remove(old.linkPin))
	}

	require.Eventually(t, func() bool { // the kernel releases a link some time after its last pin
		programs, err := attach.Programs(w.point(k))
		return err == nil && len(programs) == 0
	}, time.Minute, time.Millisecond)
}

// takeOver returns the points that replace the only program at the kind's hook point.
func (w *wire) takeOver(t *testing.T, k kind) attach.Points {
	running := must(attach.Programs(w.point(k)))(t)
	require.Len(t, running, 1)
	return attach.Points{w.takeover(k, running[0].ID): k.String()}
}

func TestOwnLoaderRoundTrip(t *testing.T) {
	t.Parallel()
	for name, pinning := range map[string]ebpf.PinType{"passed in": ebpf.PinNone, "pinned by name": ebpf.PinByName} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			eachKind(t, []kind{tcx, clsact, xdp, cgroup}, func(t *testing.T, w *wire, k kind) { roundTrip(t, w, k, pinning) })
		})
	}
}

// roundTrip moves a firewall to an attachment, upgrades it and moves it back, while no denied packet may pass.
func roundTrip(t *testing.T, w *wire, k kind, pinning ebpf.PinType) {
	spec := firewall(k)
	spec.Maps["rules"].Pinning = pinning
	old, plan := startOldRelease(t, w, k, spec), bare(t, spec)
	f := w.trickle(t, k)

	always := pinsIn(filepath.Dir(w.Root))
	once := always
	if pinning == ebpf.PinNone {
		once.Collection.MapReplacements = old.Maps
	}
	a, points := w.open(t, "a"), w.takeOver(t, k)
	requireRuns(t, a, must(a.ApplyWith(plan, points, once))(t), points)
	f.check(t)

	require.NoError(t, a.Close())
	a, points = w.open(t, "a"), w.takeOver(t, k) // the same code now finds the attachment's own program
	requireRuns(t, a, must(a.ApplyWith(plan, points, always))(t), points)
	f.check(t)

	require.NoError(t, a.Close())
	old.takeLinks(t, w)
	require.NoError(t, os.RemoveAll(w.Root+"/a"))
	f.check(t)

	old.replace(t, w, k)
	require.Equal(t, idOf(t, old.program), must(attach.Programs(w.point(k)))(t)[0].ID)
	f.check(t)
	f.stop()
	old.requireDetaches(t, w, k)
}

// The kernel keeps 15 characters of a name, so a map with the same name may be another one.
func TestTakeoverBringsNoMaps(t *testing.T) {
	t.Parallel()
	w := newWire(t)
	startOldRelease(t, w, xdp, firewall(xdp))
	require.True(t, w.guards(t, xdp))

	must(w.open(t, "a").Apply(bare(t, firewall(xdp)), w.takeOver(t, xdp)))(t)
	assert.False(t, w.guards(t, xdp))
}

// After Detach, the old release's pin holds a link that can't be used again.
func TestDetachEndsAnAdoptedLink(t *testing.T) {
	t.Parallel()
	w := newWire(t)
	old, a := startOldRelease(t, w, xdp, firewall(xdp)), w.open(t, "a")
	must(a.Apply(bare(t, firewall(xdp)), w.takeOver(t, xdp)))(t)
	require.NoError(t, a.Detach())

	l := must(link.LoadPinnedLink(old.linkPin, nil))(t)
	defer l.Close()
	assert.Error(t, l.Update(old.program))
	assert.Empty(t, names(t, w.point(xdp)))
}

// A link that the attachment has created, as after a reboot, has no other pin.
func TestOwnLinkGoesBackToTheOldRelease(t *testing.T) {
	t.Parallel()
	eachKind(t, []kind{tcx, xdp}, func(t *testing.T, w *wire, k kind) {
		spec, o := firewall(k), pinsIn(filepath.Dir(w.Root))
		spec.Maps["rules"].Pinning = ebpf.PinByName
		a := w.open(t, "a")
		setRule(t, must(a.ApplyWith(bare(t, spec), w.points(k), o))(t).Collection)
		require.NoError(t, a.Close())
		f := w.trickle(t, k)

		c := must(ebpf.NewCollectionWithOptions(spec, o.Collection))(t)
		defer c.Close()
		old := &oldRelease{Collection: c, program: c.Programs[k.String()], linkPin: w.Root + "-link"}
		old.takeLinks(t, w)
		require.NoError(t, os.RemoveAll(w.Root+"/a"))
		f.check(t)

		old.replace(t, w, k)
		f.check(t)
		f.stop()
		old.requireDetaches(t, w, k)
	})
}

// Programs with tail calls need the attachment's directory until the old release has replaced them.
func TestGoBackWithTailCalls(t *testing.T) {
	t.Parallel()
	eachKind(t, []kind{clsact, xdp}, func(t *testing.T, w *wire, k kind) {
		old, a := startOldRelease(t, w, k, firewall(k)), w.open(t, "a")
		f := w.trickle(t, k)
		must(a.Apply(must(design{Kinds: []kind{k}, TailCalls: true}.plan())(t), w.takeOver(t, k)))(t)
		require.NoError(t, a.Close())

		old.takeLinks(t, w)
		f.check(t)
		old.replace(t, w, k)
		f.check(t)
		require.NoError(t, os.RemoveAll(w.Root+"/a"))
		f.check(t)
		f.stop()
		old.requireDetaches(t, w, k)
	})
}

func TestOptionsThatCannotLoad(t *testing.T) {
	t.Parallel()
	a, spec := temporary(t), firewall(clsact)
	missing := attach.LoadOptions{Collection: ebpf.CollectionOptions{MapReplacements: map[string]*ebpf.Map{"rules": nil}}}
	assert.ErrorContains(t, failure(a.ApplyWith(bare(t, spec), nil, missing)), `map "rules" in MapReplacements is nil`)

	spec.Maps["rules"].Pinning = ebpf.PinByName
	assert.ErrorContains(t, failure(a.Apply(bare(t, spec), nil)), "ApplyWith")
	assert.Nil(t, a.Active())

	require.NoError(t, a.Close())
	assert.ErrorIs(t, failure(a.ApplyWith(bare(t, spec), nil, missing)), os.ErrClosed)
}
