package attach_test

import (
	"errors"
	"fmt"
	"runtime"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/guest"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestInGuests(t *testing.T) {
	t.Parallel()
	for _, kernel := range guest.Kernels(t) {
		t.Run(kernel, func(t *testing.T) {
			t.Parallel()
			o := guest.Options{
				Kernel: kernel, Modules: []string{"veth", "sch_ingress", "cls_bpf"}, Env: guest.ScaledDown(t, kernel),
			}
			if testenv.Scale(t, 1) > 1 {
				o.Timeout = 50 * time.Minute
			}
			t.Logf("%s", guest.Test(t, "^Test(Guest|WithoutSysAdmin$|ExitHandlersNamePerfmon$|ProbeWithoutRights$)", o).Output)
		})
	}
}

// guestKind returns TCX, or clsact on the kernel that has neither TCX nor netkit.
func guestKind(t *testing.T) kind {
	testenv.InGuest(t)
	if testenv.Before(6, 6) {
		return clsact
	}
	return tcx
}

func swapInGuest(t *testing.T, w *wire, d design) {
	swaps := 1
	if testenv.Scale(t, 1) > 1 {
		swaps = testenv.Scale(t, 50)
	}
	for _, d.Hooks = range []int{1, 10, 32} {
		t.Run(fmt.Sprint(d.Hooks), func(t *testing.T) { swapUnderFlood(t, w, d, swaps) })
	}
}

func TestGuestHookPoints(t *testing.T) {
	old := guestKind(t) == clsact
	kinds := []kind{clsact, xdp, cgroup, tailCall}
	w := newWire(t, kinds...)
	for _, k := range kinds {
		t.Run(k.String(), func(t *testing.T) {
			swapUnderFlood(t, w, design{Kinds: []kind{k}, Hooks: 1, Slots: k != tailCall, TailCalls: true}, 1)
		})
	}
	a := w.open(t, "a")
	_, tcxErr := a.Apply(guarded(t, tcx), w.points(tcx))
	_, netkitErr := a.Apply(guarded(t, netkit), w.points(netkit))
	if old {
		assert.ErrorIs(t, tcxErr, errors.ErrUnsupported)
		assert.ErrorContains(t, tcxErr, "use Clsact on kernels before 6.6")
		assert.ErrorIs(t, netkitErr, errors.ErrUnsupported)
	} else {
		assert.NoError(t, tcxErr)
		assert.ErrorContains(t, netkitErr, "not the primary end of a netkit pair")
	}
}

func TestGuestNetkit(t *testing.T) {
	if guestKind(t) == clsact {
		return // TestGuestHookPoints checks the error
	}
	w := newWire(t, netkit)
	swapInGuest(t, w, design{Kinds: []kind{netkit}})
	for _, test := range []func(*testing.T, *wire, kind){findsFaults, checkAnchors, takeOverAttachment} {
		eachKind(t, []kind{netkit}, test)
	}
	primary := attach.Netkit{Interface: w.Index, NetNS: w.NetNS}
	neighbor(t, primary, "primary")
	assert.Equal(t, "primary", names(t, primary)+names(t, w.point(netkit)))
	checkGone(t, w, func() {
		configure(t, w.near, func(c *nl.Conn) error { return c.DelLink(must(c.Link("eth0"))(t)) })
	}, netkit)
}

func TestGuestSlotsUnderFlood(t *testing.T) {
	k := guestKind(t)
	w := newWire(t)
	swapInGuest(t, w, design{Kinds: []kind{k}, Slots: true})

	// The negative control fills the slots after the activation.
	a, l := w.open(t, "control"),
		must(design{Kinds: []kind{k}, Slots: true, Options: datapath.Options{SlotsFailOpen: true}}.loader())(t)
	defer l.extensions.Close()
	require.NoError(t, l.activate(a, w.points(k)))
	f := (&flood{w: w, kinds: []kind{k}, patience: time.Minute}).multiply(t).start(t)
	untilFault(t, &f.escaped, func() {
		g := must(a.Apply(l.plan, nil))(t)
		require.Contains(t, must(a.Status())(t).String(), "acme.io/guard, slot, empty")
		require.NoError(t, l.fill(g))
	})
}

// A slot and the PROG_ARRAY of its extension work without any open descriptor.
func TestGuestFill(t *testing.T) {
	k := guestKind(t)
	w := newWire(t, tailCall)
	a, plan := w.open(t, "a"), must(design{Kinds: []kind{k}, Slots: true}.plan())(t)
	g, slot := must(a.Load(plan, attach.LoadOptions{}))(t), plan.Slots()[0]
	assert.ErrorContains(t, g.Activate(w.points(k)), `the slot "acme.io/guard" of "`+k.String()+`" is empty`)
	spec := extension(g, slot, k.guard(-1))
	if k == tcx { // extensions can use a PROG_ARRAY from 6.2 on
		spec = extension(g, slot, append(jump("calls"), exit(-1)...))
	}
	spec.Programs["guard"], spec.Maps =
		program(ebpf.SchedCLS, "guard", k.guard(-1)), map[string]*ebpf.MapSpec{"calls": arrayOf("guard")}
	c := must(ebpf.NewCollection(spec))(t)
	assert.ErrorContains(t, g.Fill(slot, c.Programs["guard"]), "not an Extension")
	assert.ErrorContains(t, g.Fill(datapath.SlotInfo{}, c.Programs["hook"]), "pass a slot of its plan")
	require.NoError(t, g.Fill(slot, c.Programs["hook"], c.Maps["calls"]))
	assert.ErrorContains(t, g.Fill(slot, c.Programs["hook"]), "already filled")
	c.Close()
	assert.ErrorContains(t, g.Activate(attach.Points{w.point(tailCall): k.String()}), "has slots")
	require.NoError(t, errors.Join(g.Activate(w.points(k)), a.Close()))
	runtime.GC()
	assert.False(t, must(w.open(t, "a").Status())(t).Hooks[0].Empty)
	w.trickle(t, k).check(t)
}

func TestGuestKillWithSlots(t *testing.T) {
	k, stride := guestKind(t), 37
	if testenv.Scale(t, 1) > 1 {
		stride = 1
	}
	killUnderTraffic(t, "upgrade", design{Kinds: []kind{k}, Hooks: 2, Slots: true}, stride)
}
