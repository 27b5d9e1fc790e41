package extension_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
)

func TestPolicies(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	r.register(extension.Extension{Name: "always", Policy: extension.Always})
	r.register(extension.Extension{Name: "best", Policy: extension.BestEffort})
	r.register(extension.Extension{Name: "later", Policy: extension.Eventually})
	err := r.attach("a")
	require.ErrorIs(t, err, extension.ErrUnavailable)
	require.Equal(t, "always", blamed(t, err))
	require.Zero(t, r.status("a").Generation)

	r.serve("always", &script{})
	require.NoError(t, r.Wait(t.Context(), "a"))
	require.Equal(t, "degraded, always attached, best omitted, later omitted", r.summary("a"))
	r.serve("later", &script{})
	r.await("a", "degraded, always attached, best omitted, later attached")

	r.serve("best", &script{Deny: true})
	require.NoError(t, r.attach("b"))
	require.Equal(t, drop, r.verdict("b"))
	require.Never(t, func() bool { return r.health("best").Prepare.Count > 1 }, 300*time.Millisecond, 50*time.Millisecond)
	require.Equal(t, pass, r.verdict("a"))
	r.unregister("later")
	r.await("a", "ready, always attached, best attached")
}

func TestBothRequiredIsDown(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	stopUniform, stopSingle := r.add("uniform", extension.Always, &script{Uniform: true, Deny: true}),
		r.add("single", extension.Always, &script{Plain: inGuest()})
	require.NoError(t, r.attach("old"))
	stopUniform()
	require.NoError(t, r.attach("cached"))
	require.Equal(t, drop, r.verdict("cached"))

	stopSingle()
	r.stop()
	r.start()
	r.await("old", "recovered, single attached, uniform attached")
	require.NoError(t, r.attach("old"))
	require.Equal(t, "degraded, single cached, uniform cached", r.summary("old"))
	require.Equal(t, 2, r.status("old").Generation)
	require.Equal(t, "single/pre uniform/pre", r.hooks("old"))

	require.ErrorIs(t, r.attach("new"), extension.ErrUnavailable)
	r.serve("single", &script{})
	require.NoError(t, r.Wait(t.Context(), "new"))
	require.Equal(t, drop, r.verdict("new"))
}

func TestBothUpgrade(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	version := func(v string) *script {
		return &script{
			Version: v, Uniform: true, Deny: v == "2", PinDir: r.options.Root + "-meter",
			Hooks: []extension.Hook{{Entrypoint: entry, Kind: datapath.Pre}},
		}
	}
	stop := r.add("meter", extension.Always, version("1"))
	r.add("other", extension.Always, &script{Plain: inGuest()})
	require.NoError(t, errors.Join(r.attach("a"), r.attach("b"),
		r.Attach(t.Context(), extensiontest.Datapath(extension.XDP))))
	require.Equal(t, pass, r.verdict("a"))
	require.EqualValues(t, 2, r.health("meter").Prepare.Count, "once for each shape")
	require.EqualValues(t, 1, r.health("meter").Instrument.Count)
	other := r.health("other")

	stop()
	restarted, upgraded := version("1"), version("2")
	r.serve("meter", restarted)
	r.eventually(func() bool { return restarted.Runs() == 1 && r.health("meter").Prepare.Count >= 4 })
	r.serve("meter", upgraded)
	r.eventually(func() bool { return r.status("a").Generation > 1 && r.status("b").Generation > 1 })
	require.Equal(t, drop, r.verdict("b"))
	require.EqualValues(t, 2, upgraded.Runs(), "all versions and attachments share the map")
	require.EqualValues(t, 3+2, r.Status().Loads, "neither the restart nor XDP needs a load")
	require.Equal(t, other, r.health("other"))
	require.Equal(t, "2", r.health("meter").Serving)

	r.unregister("meter")
	r.unregister("other")
	r.eventually(func() bool { return r.files("cache") == 0 })
	require.Equal(t, pass, r.verdict("a"))
}

func TestCycle(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	r.add("a", extension.Eventually, &script{Hooks: before("b")})
	r.add("lead-in", extension.Always, &script{Hooks: before("a", "absent")})
	require.NoError(t, r.attach("pod"))
	require.Equal(t, "[a/pre before b lead-in/pre before absent]", fmt.Sprint(r.status("pod").Ignored))

	r.add("b", extension.Always, &script{Hooks: before("a")})
	r.await("pod", "degraded, a omitted, b attached, lead-in attached")
	old := r.status("pod").Generation

	r.register(extension.Extension{Name: "a", Policy: extension.Always})
	var cycle *datapath.CycleError
	require.ErrorAs(t, r.attach("pod"), &cycle)
	require.Equal(t, []string{"a/pre", "b/pre"}, cycle.Hooks)
	require.Len(t, cycle.Constraints, 2)
	require.Equal(t, old, r.status("pod").Generation)
	require.Equal(t, "b/pre lead-in/pre", r.hooks("pod"))

	r.unregister("b")
	r.await("pod", "ready, a attached, lead-in attached")
	require.Equal(t, "lead-in/pre a/pre", r.hooks("pod"))
}

func TestOwnHooksOfTheHost(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	want := pod("pod")
	code := &ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{
		"proceed": {License: "GPL", Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, -1), asm.Return()}},
	}}
	want.Hooks = []datapath.Hook{{
		Owner: "host", Name: "own", Entrypoint: entry, Kind: datapath.Pre, Collection: code, Program: "proceed",
		Before: []string{"a"},
	}}
	require.NoError(t, r.Attach(t.Context(), want))
	require.Equal(t, "host/own", r.hooks("pod"))

	r.add("a", extension.Eventually, &script{Hooks: before()})
	r.add("z", extension.Eventually, &script{Hooks: before("host")})
	r.await("pod", "ready, a attached, z attached")
	require.Equal(t, "z/pre host/own a/pre", r.hooks("pod"))

	r.add("cycle", extension.Eventually, &script{
		Hooks: []extension.Hook{{Kind: datapath.Pre, Before: []string{"host"}, After: []string{"host"}}},
	})
	r.await("pod", "degraded, a attached, cycle omitted, z attached")
	require.Equal(t, "z/pre host/own a/pre", r.hooks("pod"))

	built := pod("built")
	built.Spec = must(datapath.NewPlan(want.Spec, want.Hooks, datapath.Options{}))(t).Build()
	require.ErrorContains(t, r.Attach(t.Context(), built), "Spec is a built plan")
	want.Hooks[0].Collection = nil
	require.ErrorContains(t, r.Attach(t.Context(), want), "is a slot")
}

// The upgrade displaces an optional extension, and then fails in the verifier.
func TestFailedUpgradeDoesNotDisplaceOthers(t *testing.T) {
	t.Parallel()
	r, s := newRig(t, extension.Options{}), server(object(t), "")
	r.add("optional", extension.BestEffort, &script{Hooks: before("required")})
	r.add("required", extension.Always, &script{})
	require.NoError(t, r.attach("a"))
	s.Prepare = func(context.Context, *extension.Request) (extension.Answer, error) {
		return extension.Answer{Hooks: []extension.Hook{{
			Entrypoint: entry, Kind: datapath.Pre, Program: "unsafe", Before: []string{"optional"},
		}}}, nil
	}
	r.serveOwn("required", s)
	require.NoError(t, r.attach("a"))
	require.Equal(t, "degraded, optional attached, required cached", r.summary("a"))
}

func TestCacheAfterARestartWithoutAttachments(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	stop := r.add("guard", extension.Always, &script{Uniform: true})
	require.NoError(t, r.attach("a"))
	require.NoError(t, r.Detach(t.Context(), "a"))
	stop()
	r.stop()
	require.NoError(t, os.MkdirAll(r.options.Root+"/cache/damaged/record", 0o700))
	r.start()
	require.NoError(t, r.attach("pod"))
	require.Equal(t, "guard/pre", r.hooks("pod"))
	require.ErrorContains(t, r.Status().Err, "damaged")
	require.ErrorIs(t, r.Attach(t.Context(), extensiontest.Datapath(extension.Pod)), extension.ErrUnavailable,
		"the guard has not seen the second program")
}

func TestBothAdditions(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	meter := &script{Requires: []string{"guard"}, Hooks: []extension.Hook{
		{Kind: datapath.Pre, Name: "z", Priority: -1}, {Kind: datapath.Pre, Name: "y", Before: []string{"guard/strict"}},
		{Kind: datapath.Post, Name: "always", AfterTermination: true}, {Kind: datapath.Post}, {Kind: datapath.Observer},
	}}
	r.add("meter", extension.Eventually, meter)
	require.NoError(t, r.attach("a"))
	require.ErrorContains(t, r.status("a").Extensions[0].Err, `requires "guard"`)
	r.add("guard", extension.Always, &script{Deny: true, Hooks: []extension.Hook{{Kind: datapath.Pre, Name: "strict"}}})
	r.await("a", "ready, guard attached, meter attached")
	require.Equal(t, "meter/z meter/y guard/strict meter/always meter/post meter/observer", r.hooks("a"))
	require.Equal(t, drop, r.verdict("a"))
	require.EqualValues(t, 4, meter.Runs())
}

// The hook denies with a verdict that it has declared to proceed with.
func TestBothProceedAndCounters(t *testing.T) {
	t.Parallel()
	r, a := newRig(t, extension.Options{}), pod("a")
	a.Plan.Counters, a.Plan.SlotsFailOpen = true, true // an empty slot would return drop, too
	r.add("lenient", extension.Always,
		&script{Deny: true, Hooks: []extension.Hook{{Kind: datapath.Pre, Proceed: []int32{-1, drop}}}})
	require.NoError(t, r.Attach(t.Context(), a))
	require.Equal(t, pass, r.verdict("a"))
	require.Regexp(t, `pre lenient/pre, \w+, runs 1, terminations 0`, must(r.List())(t)[0].String())
}

func TestBothDirectoryWithKubernetesNames(t *testing.T) {
	t.Parallel()
	dir, events := t.TempDir()+"/missing", sync.Map{}
	r := newRig(t, extension.Options{
		Sources: []extension.Source{
			extension.Directory{Path: dir, Each: extension.Extension{Link: !inGuest()}, Grace: -1},
		},
		OnEvent: func(e extension.Event) { events.Store(e, true) },
	})
	name := strings.Repeat("0-a.", 63) + "z"
	require.NoError(t, r.attach(name))
	r.dir = dir
	stop := r.serve(name, &script{Deny: true})
	r.await(name, "ready, "+name+" attached")

	calls := r.health(name).Prepare.Count
	require.NoError(t, os.Remove(r.socket(name)))
	r.eventually(func() bool { return r.health(name).Prepare.Count > calls }) // the extension has a new socket
	stop()
	r.eventually(func() bool { return r.health(name).Err != nil })
	require.Equal(t, name+"/pre", r.hooks(name))

	require.NoError(t, os.RemoveAll(filepath.Join(dir, name)))
	r.await(name, "ready")
	require.Equal(t, pass, r.verdict(name))
	require.NoError(t, r.Detach(t.Context(), name))
	for _, e := range []extension.Event{
		{Reason: "up", Extension: name}, {Reason: extension.Changed, State: extension.Ready, Attachment: name},
		{Reason: "unregistered", Extension: name}, {Reason: "detached", Attachment: name},
	} {
		r.eventually(func() bool { _, ok := events.Load(e); return ok })
	}
}

func TestHooksStayWhileASourceFails(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	r.serve("guard", &script{})
	r.register(extension.Extension{Name: "guard", Timeout: time.Minute})
	require.NoError(t, r.attach("a"))
	r.stop()

	var works atomic.Bool
	list, broken := r.options.Sources[0], errors.New("broken")
	r.options.Timeout, r.options.Sources = time.Millisecond, []extension.Source{extension.Static{},
		sourceFunc(func(ctx context.Context, deliver func([]extension.Extension)) error {
			if !works.Load() {
				return broken
			}
			return list.Run(ctx, deliver)
		})}
	r.start()
	require.ErrorIs(t, r.attach("a"), extension.ErrUnavailable)
	r.eventually(func() bool { return errors.Is(r.Status().Err, broken) })
	require.Equal(t, "guard/pre", r.hooks("a"))
	works.Store(true)
	r.await("a", "ready, guard attached")
}

func TestBothFaultsOfTheHostLeaveTheHooks(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	r.add("guard", extension.BestEffort, &script{})
	require.NoError(t, r.attach("a"))
	unsafe, misplaced := pod("a"), pod("a")
	unsafe.Spec.Programs[entry].Instructions = asm.Instructions{asm.LoadMem(asm.R0, asm.R1, 4000, asm.Word), asm.Return()}
	misplaced.Points = attach.Points{attach.TailCall{Array: r.options.Root + "/missing"}: entry}
	for _, a := range []extension.Attachment{unsafe, misplaced} {
		require.Error(t, r.Attach(t.Context(), a))
		require.Equal(t, "waiting, guard attached", r.summary("a"))
		require.Equal(t, "guard/pre", r.hooks("a"))
		require.Equal(t, 1, r.status("a").Generation)
	}
}

func TestMisuse(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	require.ErrorContains(t, r.Attach(t.Context(), extension.Attachment{}), "Context.Kind")
	require.ErrorContains(t, r.Attach(t.Context(), extension.Attachment{Context: pod("a").Context}), "no collection")
	require.ErrorContains(t, r.attach(""), "the name needs")
	require.NoError(t, r.Detach(t.Context(), "unknown"))
	require.ErrorIs(t, r.Wait(t.Context(), "unknown"), fs.ErrNotExist)
	require.Empty(t, r.Status().Attachments)
	require.ErrorContains(t, r.Run(t.Context()), "only once")
	require.ErrorContains(t, must(extension.NewHost(extension.Options{Root: t.TempDir()}))(t).Run(t.Context()),
		"not in a bpf file system")

	r.register(extension.Extension{Name: "typo", Policy: "always"})
	require.ErrorContains(t, r.attach("a"), `the policy is "always"`)
	r.stop()
	require.ErrorIs(t, r.attach("a"), fs.ErrClosed)
}

// An agent calls Run again after an error, for example until the node has its bpffs.
func TestRunAgainAfterAFailure(t *testing.T) {
	t.Parallel()
	bpffs, link := extensiontest.BPFFS(t), t.TempDir()+"/bpf"
	require.NoError(t, os.Symlink(t.TempDir(), link))
	h := must(extension.NewHost(extension.Options{Root: link + "/host"}))(t)
	const cause = "not in a bpf file system"
	for range 2 {
		require.ErrorContains(t, h.Run(t.Context()), cause)
		require.ErrorContains(t, h.Status().Err, cause)
		require.ErrorContains(t, h.Attach(t.Context(), pod("a")), cause)
	}
	require.NoError(t, os.Remove(link))
	require.NoError(t, os.Symlink(bpffs, link))
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	ended := make(chan error)
	go func() { ended <- h.Run(ctx) }()
	require.Eventually(t, func() bool { return h.Attach(ctx, pod("a")) == nil }, 2*time.Minute, 10*time.Millisecond)
	require.NoError(t, h.Status().Err)
	stop()
	require.NoError(t, <-ended)
	require.ErrorContains(t, h.Run(t.Context()), "only once")
}

// Attach, Detach, upgrades and the removal of entries overlap.
func TestFlappingExtension(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{Interval: 5 * time.Millisecond})
	r.add("guard", extension.Always, &script{Uniform: true})
	stop := r.add("flapper", extension.Eventually, &script{})
	require.NoError(t, r.attach("steady"))
	for i := range scaled(t, 3, 30) {
		var work sync.WaitGroup
		errs := make([]error, 3)
		work.Go(func() { errs[0] = r.attach("a") })
		work.Go(func() { errs[1] = r.Detach(t.Context(), "a") })
		work.Go(func() { errs[2] = r.attach("steady") })
		stop()
		stop = r.serve("flapper", &script{Version: strings.Repeat("v", i)})
		work.Wait()
		require.NoError(t, errors.Join(errs...))
		require.Equal(t, "flapper/pre guard/pre", r.hooks("steady"))
	}
	r.await("steady", "ready, flapper attached, guard attached")
	r.eventually(func() bool { return r.files("cache") == 2 && r.files("operations") == 0 })
	require.EqualValues(t, 1, r.health("guard").Prepare.Count)
}
