package extension_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/stretchr/testify/require"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

func TestBothPinsAreRestored(t *testing.T) {
	testenv.Since(t, 6, 6, "TCX")
	t.Parallel()
	r, ns := newRig(t, extension.Options{Interval: 20 * time.Millisecond}), newNamespace(t)
	stop := r.add("guard", extension.Always, &script{Deny: true, Uniform: true})
	a, bpffs := guarded(ns.Path()), filepath.Dir(r.options.Root)
	require.NoError(t, r.Attach(t.Context(), a))
	stop() // the hooks cannot come from the extension again
	traffic := startTraffic(t, ns)
	remove := func(pattern string) func() error {
		return func() error {
			_ = os.RemoveAll(must(filepath.Glob(r.options.Root + pattern))(t)[0]) // the host may be faster
			return nil
		}
	}
	for i, damage := range []func() error{
		remove(""), remove("/cache"), remove("/attachments/a/links"), remove("/attachments/a/*-active/maps"),
		func() error { return unix.Mount("bpf", bpffs, "bpf", 0, "") },
		func() error { return unix.Unmount(bpffs, unix.MNT_DETACH) },
	} {
		repairs := r.Status().Repairs
		require.NoError(t, damage(), i)
		r.eventually(func() bool { return r.Status().Repairs > repairs })
		require.NoError(t, errors.Join(r.attach("new"), r.Detach(t.Context(), "new"), r.Attach(t.Context(), a)), i)
		require.Equal(t, "guard/pre", r.hooks("a"), i)
		for point := range a.Points {
			require.Len(t, must(attach.Programs(point))(t), 1, i)
		}
	}
	r.stop()
	r.start()
	require.NoError(t, errors.Join(r.Attach(t.Context(), a), r.Status().Err))
	require.NotZero(t, traffic.sent.Load())
	require.Zero(t, traffic.received.Load())

	require.NoError(t, unix.Mount("tmpfs", bpffs, "tmpfs", 0, ""))
	r.eventually(func() bool { return r.status("a").Lost != nil && r.Status().Err != nil })
	require.ErrorContains(t, r.Status().Err, "not in a bpf file system")
	require.NoError(t, unix.Unmount(bpffs, unix.MNT_DETACH))
	r.eventually(func() bool { return r.status("a").Lost == nil && r.Status().Err == nil })
}

// Unmounting a second bpffs uncovers a directory that looks complete, but has an older generation.
func TestOlderPinsAreUncoveredDuringALoad(t *testing.T) {
	testenv.Since(t, 6, 6, "TCX")
	t.Parallel()
	for name, loadErr := range map[string]error{"succeeds": nil, "fails": errors.New("the load fails")} {
		t.Run(name, func(t *testing.T) {
			r, ns := newRig(t, extension.Options{Interval: 20 * time.Millisecond}), newNamespace(t)
			r.add("guard", extension.Always, &script{Deny: true})
			a, bpffs := guarded(ns.Path()), filepath.Dir(r.options.Root)
			a.Spec.Maps = withShared("").Spec.Maps
			var uncover atomic.Bool
			a.Load.Loader = func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
				if uncover.Swap(false) {
					if err := errors.Join(unix.Unmount(bpffs, unix.MNT_DETACH), loadErr); err != nil {
						return nil, err
					}
				}
				return ebpf.NewCollectionWithOptions(spec, o)
			}
			require.NoError(t, r.Attach(t.Context(), a))
			traffic := startTraffic(t, ns)

			// The generation in the second bpffs gets a map of its own, so the older one lacks its entry.
			require.NoError(t, unix.Mount("bpf", bpffs, "bpf", 0, ""))
			fresh := a
			fresh.Load.Fresh = []string{"shared"}
			require.NoError(t, r.Attach(t.Context(), fresh))
			before := r.collection("a")
			defer before.Close()
			require.NoError(t, before.Maps["shared"].Put(uint32(0), uint32(7)))

			uncover.Store(true)
			_ = r.Attach(t.Context(), a) // its new directory is gone, so even a good load may fail
			require.False(t, uncover.Load())

			require.NoError(t, r.Attach(t.Context(), a))
			after := r.collection("a")
			defer after.Close()
			require.Equal(t, []byte{7, 0, 0, 0}, must(after.Maps["shared"].LookupBytes(uint32(0)))(t))
			require.Equal(t, "guard/pre", r.hooks("a"))
			require.NotZero(t, traffic.sent.Load())
			require.Zero(t, traffic.received.Load())
		})
	}
}

// While the host clears an uncovered directory for its pins, another unmount uncovers one with an older generation.
func TestOlderPinsAreUncoveredDuringARepair(t *testing.T) {
	testenv.Since(t, 6, 6, "TCX")
	t.Parallel()
	r, ns := newRig(t, extension.Options{Interval: 20 * time.Millisecond}), newNamespace(t)
	a, bpffs := guarded(ns.Path()), filepath.Dir(r.options.Root)
	require.NoError(t, r.Attach(t.Context(), a)) // the oldest generation lets packets through
	must(r.Inspect(t.Context(), "a"))(t)         // it waits for the end of the last change

	// Cover it as if in the middle of its activation, which opening the directory would finish.
	active := must(filepath.Glob(r.options.Root + "/attachments/a/*-active"))(t)[0]
	dir := must(os.Open(filepath.Dir(active)))(t)
	defer dir.Close()
	require.NoError(t, unix.Mount("bpf", bpffs, "bpf", 0, ""))
	fd, name := int(dir.Fd()), filepath.Base(active)
	require.NoError(t, unix.Renameat(fd, name, fd, strings.Replace(name, "active", "activating", 1)))

	r.add("guard", extension.Always, &script{Deny: true})
	require.NoError(t, r.Attach(t.Context(), a))
	must(r.Inspect(t.Context(), "a"))(t)
	traffic := startTraffic(t, ns)

	// Removing these takes long enough for the test to interrupt it.
	const ballastSize = 5000
	ballast := r.options.Root + "/attachments/a/ballast"
	for i := range ballastSize {
		require.NoError(t, os.MkdirAll(filepath.Join(ballast, fmt.Sprint(i)), 0o700))
	}

	require.NoError(t, unix.Mount("bpf", bpffs, "bpf", 0, ""))
	require.NoError(t, r.Attach(t.Context(), a))
	must(r.Inspect(t.Context(), "a"))(t)

	require.NoError(t, unix.Unmount(bpffs, unix.MNT_DETACH))
	require.Eventually(t, func() bool {
		var dir unix.Stat_t
		return unix.Stat(ballast, &dir) != nil || dir.Nlink < ballastSize
	}, time.Minute, time.Millisecond)
	require.NoError(t, unix.Unmount(bpffs, unix.MNT_DETACH))

	must(r.Inspect(t.Context(), "a"))(t)
	require.NoError(t, r.Attach(t.Context(), a))
	require.Equal(t, "guard/pre", r.hooks("a"))
	require.NotZero(t, traffic.sent.Load())
	require.Zero(t, traffic.received.Load())
}

// The pins go while the host loads the next generation, and again while it calls the extension.
func TestPinsAreRemovedDuringALoad(t *testing.T) {
	testenv.Since(t, 6, 6, "TCX")
	t.Parallel()
	r, ns := newRig(t, extension.Options{Interval: 20 * time.Millisecond}), newNamespace(t)
	var removeAt atomic.Value
	remove := func(_ context.Context, step string) {
		if removeAt.CompareAndSwap(step, "") {
			_ = os.RemoveAll(r.options.Root) // the host may be faster
		}
	}
	a := guarded(ns.Path())
	a.Spec.Maps = withShared("").Spec.Maps
	a.Load.Loader = func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
		remove(t.Context(), "load")
		return ebpf.NewCollectionWithOptions(spec, o)
	}
	r.add("guard", extension.Always, &script{Deny: true})
	require.NoError(t, r.Attach(t.Context(), a))
	c := r.collection("a")
	defer c.Close()
	require.NoError(t, c.Maps["shared"].Put(uint32(0), uint32(7)))
	traffic := startTraffic(t, ns)
	for _, step := range []string{"prepared", "load", "instrumented"} {
		generation := r.status("a").Generation
		removeAt.Store(step)
		r.serve("guard", &script{Deny: true, Version: step, Step: remove})
		r.eventually(func() bool {
			return r.status("a").Generation > generation && r.summary("a") == "ready, guard attached"
		})
		now := r.collection("a")
		require.Equal(t, []byte{7, 0, 0, 0}, must(now.Maps["shared"].LookupBytes(uint32(0)))(t), step)
		now.Close()
	}
	require.Zero(t, traffic.received.Load())
}

// A part of the pins goes during a load that fails, so the host reads a directory that still has its active generation.
func TestBothSomePinsAreRemovedDuringALoad(t *testing.T) {
	testenv.Since(t, 6, 6, "TCX")
	t.Parallel()
	r, ns := newRig(t, extension.Options{Interval: 20 * time.Millisecond}), newNamespace(t)
	r.add("guard", extension.Always, &script{Deny: true})
	a := guarded(ns.Path())
	var toRemove atomic.Pointer[string]
	a.Load.Loader = func(spec *ebpf.CollectionSpec, o ebpf.CollectionOptions) (*ebpf.Collection, error) {
		if path := toRemove.Load(); path != nil {
			_ = os.RemoveAll(*path) // it is gone at the second call
			return nil, errors.New("the load fails")
		}
		return ebpf.NewCollectionWithOptions(spec, o)
	}
	require.NoError(t, r.Attach(t.Context(), a))
	traffic := startTraffic(t, ns)
	patterns := []string{"links", "links/*", "*-active/points", "*-active/points/*"}
	if !r.link {
		patterns = append(patterns, "*-active/slots/*/link")
	}
	for _, pattern := range patterns {
		must(r.Inspect(t.Context(), "a"))(t) // it waits for the end of the last change
		find := func() []string { return must(filepath.Glob(r.options.Root + "/attachments/a/" + pattern))(t) }
		before := find()
		toRemove.Store(&before[0])
		require.ErrorContains(t, r.Attach(t.Context(), a), "the load fails", pattern)
		r.eventually(func() bool { return len(find()) == len(before) })
		toRemove.Store(nil)
		require.NoError(t, r.Attach(t.Context(), a), pattern)
		require.Equal(t, "guard/pre", r.hooks("a"), pattern)
	}
	require.NotZero(t, traffic.sent.Load())
	require.Zero(t, traffic.received.Load())
}

// Without points only the directories can be missing, and the first point needs them.
func TestEmptyDirectoriesAreRemovedDuringALoad(t *testing.T) {
	testenv.Since(t, 6, 6, "TCX")
	t.Parallel()
	for _, pattern := range []string{"links", "*-active/points"} {
		r, a := newRig(t, extension.Options{Interval: 20 * time.Millisecond}), pod("a")
		find := func() []string { return must(filepath.Glob(r.options.Root + "/attachments/a/" + pattern))(t) }
		require.NoError(t, r.Attach(t.Context(), a))
		failing, dir := pod("a"), find()[0]
		var once sync.Once
		failing.Load.Loader = func(*ebpf.CollectionSpec, ebpf.CollectionOptions) (*ebpf.Collection, error) {
			once.Do(func() { _ = os.Remove(dir) })
			return nil, errors.New("the load fails")
		}
		require.ErrorContains(t, r.Attach(t.Context(), failing), "the load fails", pattern)
		r.eventually(func() bool { return len(find()) == 1 && r.Status().Repairs > 0 })
		require.NoError(t, r.Attach(t.Context(), guarded(newNamespace(t).Path())), pattern)
	}
}

func TestPointsAreRepaired(t *testing.T) {
	testenv.Since(t, 6, 6, "TCX")
	t.Parallel()
	r, ns, other := newRig(t, extension.Options{Interval: 20 * time.Millisecond}), newNamespace(t), newNamespace(t)
	device := func(name string) netlink.Link { return &netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Name: name}} }
	conn := must(nl.OpenIn(ns))(t)
	defer conn.Close()
	remove := func(name string) { require.NoError(t, conn.DelLink(must(conn.Link(name))(t))) }
	add := func(name string, index int) attach.Point {
		l := device(name)
		l.Attrs().Index = index
		require.NoError(t, conn.AddLink(l))
		return attach.TCX{Interface: index, NetNS: ns.Path()}
	}
	programs := func(p attach.Point) int { return len(must(attach.Programs(p))(t)) }
	awaitReady := func(p attach.Point) {
		r.eventually(func() bool { return programs(p) == 1 && r.summary("a") == "ready, guard attached" })
		s := must(r.Inspect(t.Context(), "a"))(t)
		require.Equal(t, []any{1, p, nil}, []any{len(s.Points), s.Points[0].Point, s.Points[0].Err})
	}
	awaitLost := func() {
		r.await("a", "degraded, guard attached")
		require.ErrorIs(t, r.status("a").Lost, attach.ErrGone)
		require.ErrorIs(t, r.status("a").Err, attach.ErrGone)
	}
	a, point := pod("a"), add("eth", 10)
	a.Points = attach.Points{point: entry}
	r.add("guard", extension.Always, &script{})
	require.NoError(t, r.Attach(t.Context(), a))

	l := must(link.LoadPinnedLink(must(filepath.Glob(r.options.Root + "/attachments/a/links/*"))(t)[0], nil))(t)
	require.NoError(t, errors.Join(l.Detach(), l.Close()))
	awaitReady(point)

	remove("eth")
	foreign := add("outsider", 10)
	awaitLost()
	r.serve("guard", &script{Version: "2"})
	r.eventually(func() bool { return r.status("a").Generation > 1 })
	awaitLost()
	require.Zero(t, programs(foreign), "the index belongs to another interface")
	awaitReady(add("eth", 11))

	remove("eth")
	movable := &netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: "eth"}, PeerName: "peer"}
	require.NoError(t, conn.AddLink(movable))
	index := must(conn.Link("eth"))(t).Attrs().Index
	awaitReady(attach.TCX{Interface: index, NetNS: ns.Path()})
	require.NoError(t, conn.MoveLink(must(conn.Link("eth"))(t), other, "eth", index))
	awaitLost()
	awaitReady(add("eth", 20))
	require.Zero(t, programs(attach.TCX{Interface: index, NetNS: other.Path()}))

	a.Points = attach.Points{}
	require.NoError(t, r.Attach(t.Context(), a))
	require.Zero(t, programs(attach.TCX{Interface: 20, NetNS: ns.Path()}))
}

func TestCgroupIsMadeAgain(t *testing.T) {
	t.Parallel()
	r, a := newRig(t, extension.Options{Interval: 20 * time.Millisecond}), extensiontest.Datapath(extension.Socket)
	point := attach.Cgroup{Path: newCgroup(t).Name(), Type: ebpf.AttachCGroupInet4Connect}
	a.Points = attach.Points{point: "cil_sock4_connect"}
	require.NoError(t, r.Attach(t.Context(), a))
	require.NoError(t, os.Remove(point.Path))
	r.await(a.Name, "degraded")
	require.NoError(t, os.Mkdir(point.Path, 0o700))
	r.await(a.Name, "ready")
	require.Len(t, must(attach.Programs(point))(t), 1)
	require.Len(t, must(r.Inspect(t.Context(), a.Name))(t).Points, 1)
}

func TestRequiredExtensionWithoutHooksIsIdle(t *testing.T) {
	t.Parallel()
	r, hooks := newRig(t, extension.Options{}), before()
	hooks[0].Entrypoint = "cil_xdp_entry"
	r.add("guard", extension.Always, &script{Hooks: hooks})
	r.add("meter", extension.Eventually, &script{Hooks: hooks})
	require.NoError(t, r.attach("a"))
	require.Equal(t, []bool{true, false}, []bool{r.health("guard").Idle, r.health("meter").Idle})
	require.Contains(t, r.Status().String(), "without any hook")
	require.NoError(t, r.Attach(t.Context(), extensiontest.Datapath(extension.XDP)))
	require.False(t, r.health("guard").Idle)
}
