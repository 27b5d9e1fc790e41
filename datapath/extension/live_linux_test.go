package extension_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/cilium/ebpf/pin"
	"github.com/stretchr/testify/require"

	"github.com/cnikit/cnikit/datapath"
	"github.com/cnikit/cnikit/datapath/attach"
	"github.com/cnikit/cnikit/datapath/extension"
	"github.com/cnikit/cnikit/datapath/extension/extensiontest"
	"github.com/cnikit/cnikit/internal/kernel/netns"
	"github.com/cnikit/cnikit/internal/kernel/nl"
	"github.com/cnikit/cnikit/internal/test/testenv"
)

const loopback = 1

func newNamespace(t *testing.T) *netns.NS {
	ns := must(netns.Create(filepath.Join(t.TempDir(), "netns")))(t)
	t.Cleanup(func() { require.NoError(t, errors.Join(ns.Close(), netns.Remove(ns.Path()))) })
	conn := must(nl.OpenIn(ns))(t)
	defer conn.Close()
	require.NoError(t, conn.SetUp(must(conn.Link("lo"))(t)))
	return ns
}

// traffic is a stream of datagrams over the loopback interface of a namespace.
type traffic struct{ sent, received atomic.Int64 }

func startTraffic(t *testing.T, ns *netns.NS) *traffic {
	var socket net.PacketConn
	require.NoError(t, ns.Do(func() (err error) {
		socket, err = net.ListenPacket("udp4", "127.0.0.1:0")
		return err
	}))
	var running sync.WaitGroup
	t.Cleanup(func() {
		socket.Close()
		running.Wait()
	})
	tr, pause := &traffic{}, 500*time.Microsecond
	if inGuest() {
		pause *= 10
	}
	running.Go(func() {
		for ; t.Context().Err() == nil; time.Sleep(pause) {
			_, _ = socket.WriteTo([]byte{0}, socket.LocalAddr())
			tr.sent.Add(1)
		}
	})
	running.Go(func() {
		for ; ; tr.received.Add(1) {
			if _, _, err := socket.ReadFrom(make([]byte, 1)); err != nil {
				return
			}
		}
	})
	return tr
}

func newCgroup(t *testing.T) *os.File {
	dir, err := "", errors.New("not mounted")
	for line := range strings.Lines(string(must(os.ReadFile("/proc/self/mounts"))(t))) {
		if fields := strings.Fields(line); fields[2] == "cgroup2" && err != nil {
			dir, err = os.MkdirTemp(fields[1], "cnikit-test-")
		}
	}
	testenv.Need(t, "a writable cgroup2 file system", err)
	file := must(os.Open(dir))(t)
	t.Cleanup(func() { _, _ = file.Close(), os.Remove(dir) })
	return file
}

func TestBothXDPAndCgroup(t *testing.T) {
	t.Parallel()
	r := newRig(t, extension.Options{})
	ns, cgroup := newNamespace(t), newCgroup(t)
	xdp, socket := extensiontest.Datapath(extension.XDP), extensiontest.Datapath(extension.Socket)
	xdp.Points = attach.Points{attach.XDP{NetNS: ns.Path(), Interface: loopback}: "cil_xdp_entry"}
	socket.Points = attach.Points{attach.Cgroup{
		Path: cgroup.Name(), Type: ebpf.AttachCGroupInet4Connect,
	}: "cil_sock4_connect"}
	connect := func() error {
		return ns.Do(func() error {
			return child{Role: "connect"}.run(t.Context(), &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(cgroup.Fd())})
		})
	}
	r.register(extension.Extension{Name: "guard", Policy: extension.Always})
	require.ErrorIs(t, r.Attach(t.Context(), xdp), extension.ErrUnavailable)

	guard := &script{Deny: true, Hooks: []extension.Hook{{Kind: datapath.Post}}}
	r.serve("guard", guard)
	require.NoError(t, r.Wait(t.Context(), "xdp"))
	require.NoError(t, r.Attach(t.Context(), socket))
	require.ErrorContains(t, connect(), "operation not permitted")
	tr := startTraffic(t, ns)
	r.eventually(func() bool { return guard.Runs() > 10 })
	require.Zero(t, tr.received.Load())

	r.serve("guard", &script{})
	r.eventually(func() bool { return tr.received.Load() > 0 && r.status("socket").Generation > 1 })
	require.NoError(t, connect())
}

// guarded returns the attachment of the crash tests. Its slots fail open, so a stripped hook lets packets pass.
func guarded(netns string) extension.Attachment {
	a := pod("a")
	a.Points, a.Plan.SlotsFailOpen = attach.Points{attach.TCX{NetNS: netns, Interface: loopback}: entry}, true
	return a
}

// crashRig has a required extension that drops all packets, and an optional one that is down.
type crashRig struct {
	*rig
	ns              *netns.NS
	traffic         *traffic
	initial, pinned map[any]bool // IDs of programs, maps and links
}

func newCrashRig(t *testing.T) *crashRig {
	if !inGuest() {
		t.Parallel()
	}
	r := &crashRig{rig: newRig(t, extension.Options{}), ns: newNamespace(t), initial: kernelIDs(), pinned: map[any]bool{}}
	defer r.add("guard", extension.Always, &script{Deny: true})()
	defer r.add("meter", extension.BestEffort, &script{})()
	require.NoError(t, r.Attach(t.Context(), guarded(r.ns.Path())))
	r.traffic = startTraffic(t, r.ns)
	return r
}

func (r *crashRig) check(step int) {
	sent := r.traffic.sent.Load()
	r.eventually(func() bool { return r.traffic.sent.Load() > sent+2 })
	require.Zero(r.t, r.traffic.received.Load(), "step %d", step)
	require.Equal(r.t, "guard/pre meter/pre", r.hooks("a"), "step %d", step)
	_ = filepath.WalkDir(r.options.Root, func(path string, _ fs.DirEntry, _ error) error {
		object, err := pin.Load(path, nil)
		if err != nil {
			return nil // a directory, or the host has just removed it
		}
		var id any
		switch object := object.(type) {
		case *ebpf.Program:
			id, _ = must(object.Info())(r.t).ID()
		case *ebpf.Map:
			id, _ = must(object.Info())(r.t).ID()
		case link.Link:
			id = must(object.Info())(r.t).ID
		}
		r.pinned[id] = true
		return object.Close()
	})
}

// finish requires that the host frees all objects while the bpffs is still mounted. In a guest, no other test runs,
// so every new ID of the kernel counts.
func (r *crashRig) finish() {
	if inGuest() {
		defer debug.SetGCPercent(debug.SetGCPercent(-1)) // a finalizer would hide a leak
	}
	require.NoError(r.t, r.Detach(r.t.Context(), "a"))
	r.unregister("guard")
	r.unregister("meter")
	require.NotEmpty(r.t, r.pinned)

	// Cilium's protocol has no directory for maps, so a plain extension keeps them outside the host's root.
	for _, dir := range must(filepath.Glob(filepath.Dir(r.options.Root) + "/cnikit-extension-*"))(r.t) {
		require.NoError(r.t, os.RemoveAll(dir))
	}
	r.eventually(func() bool {
		left := kernelIDs()
		maps.DeleteFunc(left, func(id any, _ bool) bool { return !r.pinned[id] && (r.initial[id] || !inGuest()) })
		return len(left)+r.files("cache")+r.files("operations")+r.files("attachments") == 0 && r.traffic.received.Load() > 0
	})
	r.stop()
	require.NoError(r.t, extension.Remove(r.t.Context(), r.options.Root))
	require.NoDirExists(r.t, r.options.Root)
}

func kernelIDs() map[any]bool {
	ids := map[any]bool{}
	for id, err := ebpf.ProgramGetNextID(0); err == nil; id, err = ebpf.ProgramGetNextID(id) {
		ids[id] = true
	}
	for id, err := ebpf.MapGetNextID(0); err == nil; id, err = ebpf.MapGetNextID(id) {
		ids[id] = true
	}
	var links link.Iterator
	defer links.Close()
	// the iterator opens links, which would disturb other tests; a link also holds its program
	for inGuest() && links.Next() {
		ids[links.ID] = true
	}
	return ids
}

// eachStep calls fn with the steps of a seeded schedule, until the process survives. A gap of 1 means every step.
func eachStep(t *testing.T, gap int, fn func(step int, rng *rand.Rand) (killed bool)) {
	if testenv.Scale(t, 1) > 1 || testenv.Everything(t) && !inGuest() {
		gap = 1
	}
	for seed := range 1 + testenv.Scale(t, 1)/10 {
		rng, kills := rand.New(rand.NewPCG(uint64(seed), 0)), 0
		for step := gap; fn(step, rng); step += 1 + rng.IntN(2*gap-1) {
			kills++
		}
		t.Logf("seed %d: %d kills", seed, kills)
		require.NotZero(t, kills)
	}
}

func TestBothHostIsKilled(t *testing.T) {
	testenv.Since(t, 6, 6, "TCX")
	r, gap := newCrashRig(t), 50
	if inGuest() {
		gap = 15
	}
	eachStep(t, gap, func(step int, rng *rand.Rand) bool {
		r.stop()
		stop := r.serve("guard", &script{Deny: true, Version: fmt.Sprint(step), Plain: inGuest() && rng.IntN(2) == 0})
		host := child{Role: "host", Root: r.options.Root, NetNS: r.ns.Path(), List: r.list, KillAt: step}
		killed := wasKilled(t, host.run(t.Context(), nil))
		stop()
		r.check(step)
		host.KillAt = 1 + rng.IntN(step)
		if rng.IntN(4) == 0 { // the recovery is killed, too
			wasKilled(t, host.run(t.Context(), nil))
			r.check(step)
		}
		r.start()
		require.NoError(t, r.Attach(t.Context(), guarded(r.ns.Path())), "step %d: the cache has the hooks", step)
		r.check(step)
		r.eventually(func() bool { return r.files("cache") == 2 })
		return killed
	})
	r.finish()
}

func wasKilled(t *testing.T, err error) bool {
	if err != nil {
		require.ErrorIs(t, err, errKilled)
	}
	return err != nil
}

func TestBothExtensionIsKilled(t *testing.T) {
	testenv.Since(t, 6, 6, "TCX")
	r := newCrashRig(t)
	eachStep(t, 3, func(step int, _ *rand.Rand) bool {
		ctx, cancel := context.WithCancel(t.Context())
		old, ended := r.status("a").Generation, make(chan error, 1)
		go func() { ended <- child{Role: "guard", Socket: r.socket("guard"), KillAt: step}.run(ctx, nil) }()
		r.eventually(func() bool { return len(ended) > 0 || r.status("a").Generation > old })
		killed := len(ended) > 0
		cancel()
		require.ErrorIs(t, <-ended, errKilled)
		r.check(step)
		require.NoError(t, r.Attach(t.Context(), guarded(r.ns.Path())), "step %d: the cache has the hooks", step)
		r.check(step)
		return killed
	})
	r.finish()
}
